"""Everything that a release made public still exists and accepts the same calls. Additions are allowed."""

import argparse
import importlib

import pytest

from distributed_consistent_cache import Cache, simulation
from support.outside import needs

from . import breaks, surface, surface_history
from .record import FIXTURES

pytestmark = pytest.mark.filterwarnings("ignore:.* is internal to the command line:DeprecationWarning")

PACKAGE = "distributed_consistent_cache"
RELEASES = surface_history.load()

# Releases gave these functions two signatures. The later one is compared; tests below call the earlier one.
OVERLOADED = {("2b6655f", f"{PACKAGE}.remote.ask"), ("2b6655f", f"{PACKAGE}.simulate.summary")}


def assert_no_breaks(release, found):
    lines = "".join(f"\n  {line}" for line in found)
    assert not lines, f"Programs written for {release} would break. Restore these; do not edit the fixture:{lines}"


def as_called(description):
    """Return a recorded signature as callers saw it. That of a `partialmethod` was recorded with its `self`."""
    return description.replace("def(self, /, ", "def(")


def test_every_release_is_recorded():
    released = {"2b6655f", "939ab09", "c1dfd77", "1fe3eda", "69f5621"}
    released |= {"24a2226", "a7c98dd", "ff2f84e", "75a1cc3", "767527d4"}
    assert RELEASES.keys() >= released
    assert RELEASES.keys() == {folder.name for folder in FIXTURES.iterdir() if folder.is_dir()}


@pytest.mark.parametrize(
    ("release", "name"), [(release, name) for release in RELEASES for name in RELEASES[release]["python"]]
)
def test_a_released_module_keeps_its_names_and_signatures(release, name):
    module = importlib.import_module(name)
    found = [
        f"{name}.{path}: {problem}"
        for path, released in RELEASES[release]["python"][name].items()
        if (release, f"{name}.{path}") not in OVERLOADED
        for problem in breaks.of_name(as_called(released), surface.describe(module, path))
    ]
    assert_no_breaks(release, found)


def test_ask_accepts_the_arguments_of_both_releases(capsys):
    remote, parser = importlib.import_module(f"{PACKAGE}.remote"), argparse.ArgumentParser()
    remote.add_arguments(parser)
    parser.set_defaults(json=False)
    with Cache(3) as cache, cache.serve() as server:
        url, route = server.url.rstrip("/"), "/api/explain.json"
        assert remote.ask(url, route, lambda answer: len(answer["key"]), key="seven..") == 7
        assert remote.ask(url=url, path=route, say=lambda answer: answer["no such field"], key="key") == 1
        assert "error:" in capsys.readouterr().err
        arguments = parser.parse_args(["--url", url])
        assert remote.ask(arguments, route, lambda answer: answer["key"], lambda _: 7, key="printed") == 7
        assert capsys.readouterr().out == "printed\n"


def test_summary_accepts_the_arguments_of_both_releases():
    simulate, report = importlib.import_module(f"{PACKAGE}.simulate"), simulation.simulate(0, 1)
    table = simulate.summary(simulate.Run(0, 1), report, 2.0)
    assert "simulated time of nodes" in table
    assert simulate.summary(report, 2.0) == simulate.summary(report=report, seconds=2.0) == table


@pytest.mark.parametrize("release", RELEASES)
def test_released_commands_keep_their_flags(release):
    current = surface.commands()
    found = [
        f"{command}: {problem}"
        for command, released in RELEASES[release]["commands"].items()
        for problem in breaks.of_command(released, current.get(command))
    ]
    assert_no_breaks(release, found)


@pytest.mark.parametrize(
    ("section", "describe"),
    [
        ("entry points", surface.entry_points),
        ("http in process", surface.http_in_process),
        pytest.param("http on servers", surface.http_on_servers, marks=needs("server")),
        ("opentelemetry", surface.opentelemetry),
    ],
)
def test_released_entry_points_routes_and_metrics_still_exist(section, describe):
    current = set(describe())
    for release, recorded in RELEASES.items():
        assert_no_breaks(release, [f"{line}: was removed" for line in recorded.get(section, []) if line not in current])


@pytest.mark.parametrize(
    ("released", "current", "expected"),
    [
        ("def(a, b=1)", "def(a=0, b=1, c=2, *args, d=3, **kwargs)", []),
        ("def(a, /, *given, b=..., **named)", "def(x, *args, b=None, **kwargs)", []),
        ("def(*, a, b)", "def(b, a)", []),
        ("class(Exception)", "class(Exception, ValueError)", []),
        ("def(a)", None, ["was removed"]),
        ("def(a, b=1)", "def(a)", ["parameter b was removed"]),
        ("def(a, /)", "def()", ["parameter a was removed"]),
        ("def(a, b=1)", "def(a, c=2, b=1)", ["parameter b is no longer at position 2"]),
        ("def(a)", "def(*, a)", ["parameter a is no longer at position 1"]),
        ("def(a)", "def(a, /)", ["parameter a can no longer be passed by keyword"]),
        ("def(a=None)", "def(a)", ["parameter a is now required"]),
        ("def(a=1)", "def(a=2)", ["the default of a changed from 1 to 2"]),
        ("def(a)", "def(a, *, b)", ["new parameter b is required"]),
        ("def(**options)", "def()", ["no longer takes **kwargs"]),
        ("def(*args)", "def(a=1, *args)", ["new parameter a takes an argument that went to *args"]),
        ("async def()", "def()", ["was async def() and is now def()"]),
        ("attribute", "def()", ["was attribute and is now def()"]),
        ("class(Exception, ValueError)", "class(Exception)", ["no longer inherits from ValueError"]),
    ],
)
def test_a_signature_change_is_reported_only_if_it_breaks_callers(released, current, expected):
    assert list(breaks.of_name(released, current)) == expected


@pytest.mark.parametrize(
    ("current", "expected"),
    [
        ({"--a": {"values": "+", "default": "x"}, "--b": {"values": 0}}, []),
        (None, ["was removed"]),
        ({}, ["--a was removed"]),
        ({"--a": {"values": 2, "default": "x"}}, ["--a took 1 values and now takes 2"]),
        ({"--a": {"values": 1, "default": "y"}}, ["the default of --a changed from x to y"]),
        ({"--a": {"values": 1, "default": "x", "choices": ["x"]}}, ["--a now accepts only x"]),
        ({"--a": {"values": 1, "default": "x"}, "--b": {"values": 1, "required": True}}, ["--b is now required"]),
    ],
)
def test_a_flag_change_is_reported_only_if_it_breaks_command_lines(current, expected):
    released = {"--a": {"values": 1, "default": "x", "choices": ["x", "y"]}}
    assert list(breaks.of_command(released, current)) == expected
