"""The tables that `benches/run.py` prints, with the peers that are installed here."""

import subprocess
import sys
import time
from functools import partial
from types import SimpleNamespace

import pytest

import idle
from comparison import django_site, report
from comparison.rows import THIS, Result, Target, figure, interleaved, ratio_max
from comparison.scheduled import Samples, run_round
from distributed_consistent_cache._local import program
from support import outside
from support.paths import ROOT

RUN = ROOT / "benches" / "run.py"


def table(*arguments):
    """Run a suite at a small size, and return the cells of its rows."""
    command = [sys.executable, RUN, "--scale", "0.01", "--markdown", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=170, check=False)
    assert done.returncode == 0, done.stderr
    rows = [line.split(" | ") for line in done.stdout.splitlines()[2:] if line.startswith("|")]
    assert all(float(row[2].replace(",", "")) > 0 for row in rows)
    return rows


@pytest.mark.slow
@outside.needs("server")
@outside.needs("django_redis")
def test_only_the_selected_rows_are_measured():
    words = ["95 % reads, 1 process", "rare writes", "hot key", "`delete`, listening", "f(1)", "trips: Django `set`"]
    rows = table("peers", *words)

    assert [row[0].removeprefix("| ") for row in rows] == [
        "calls per CPU-second: 95 % reads, 1 process: first seconds",
        "calls per CPU-second: 95 % reads, 1 process: settled",
        "100 clients, hot reads and rare writes: percent near hits, first seconds",
        "100 clients, hot reads and rare writes: percent near hits, settled",
        "Django `get`, hot key",
        "cost of `delete`, listening: time",
        "cost of `delete`, listening: server CPU",
        "memoized `f(1)`",
        "round trips: Django `set`",
    ]
    assert "django-redis" in rows[4][1]


@pytest.mark.slow
@outside.needs("server")
@outside.needs("django_redis")
def test_a_whole_request_has_latency_and_cpu_for_each_side():
    *rows, round_trip = table("peers", "120 hot reads and a session")

    labels = {row[0].partition(": ")[2].removesuffix(", ms") for row in rows}
    assert labels == {"latency", "client CPU", "server CPU", "first request", "mean of the first 2 s"}
    assert all("django-redis" in row[1] for row in rows)
    assert "measured round trip" in round_trip[0]


@pytest.mark.slow
@outside.needs("server")
@outside.needs("django_redis")
def test_a_request_on_a_fleet_is_compared_with_shards_and_a_cluster():
    *rows, round_trip = table("peers", "rate-limited")

    assert len(rows) == 6
    assert all("sharded django-redis" in row[1] and "redis-py on a Cluster" in row[1] for row in rows)
    assert "measured round trip" in round_trip[0]


@pytest.mark.slow
@outside.needs("server")
def test_the_framework_rows_compare_with_their_peers():
    rows = table("peers", "track_transactions", "Flask-Caching")
    assert [row[1].split()[0] for row in rows] == ["without", "without", "SimpleCache"]


@pytest.mark.slow
@outside.needs("server")
@outside.needs("previous release")
def test_idle_clients_of_the_previous_release_connect():
    with (
        idle.running_servers(program(), "single") as (server,),
        idle.running_clients("single", [server.url], 1, str(outside.PREVIOUS_RELEASE)),
    ):
        assert idle.read_counters([server])["connected_clients"] > 1


@pytest.mark.timing(alone=True)
@outside.needs("server")
@outside.needs("django_redis")
def test_the_busy_client_benchmark_has_a_row_for_each_side():
    command = [sys.executable, RUN.with_name("busy.py"), "--threads", "8", "--rates", "500", "--seconds", "0.2"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=170, check=True)

    rows = [line.split() for line in done.stdout.splitlines()[-3:]]
    assert [(row[0], *row[-2:]) for row in rows] == [(side, "0", "0") for side in ("this", "`near=None`", "redis-py")]


@pytest.mark.parametrize("view", ["read", "visit", "edit"])
def test_a_view_of_the_benchmark_fails_if_the_cache_has_lost_its_entries(view):
    empty_cache = SimpleNamespace(get=lambda _key: None, delete=lambda _key: False)
    request = SimpleNamespace(session={})

    with pytest.raises(AssertionError, match=r"lost|absent"):
        django_site.VIEWS[view](empty_cache, request, 3)


def test_every_side_has_one_turn_in_each_round():
    turns = []
    sides = {name: partial(turns.append, name) for name in ("a", "b", THIS)}

    interleaved(sides, rounds_min=4, seconds=0)

    assert [sorted(turns[start : start + 3]) for start in range(0, len(turns), 3)] == [list(sides)] * 4


@pytest.mark.slow
@outside.needs("cachetools")
@outside.needs("diskcache")
def test_every_in_process_peer_has_a_figure():
    [(_, peers, *_)] = table("beside", "in-process `get`, dict")
    assert all(peer in peers for peer in ("pickle", "3 nodes", "lru_cache", "cachetools", "diskcache"))


@pytest.mark.slow
def test_the_sweep_measures_each_call_of_a_point():
    rows = table("peers", "sweep, 5 / 3, 900 kB")

    assert [row[0].rpartition(": ")[2] for row in rows] == ["`put`", "`get`", "`remove`"]
    assert all("locked `dict`" in row[1] for row in rows)
    assert "three pickles" in rows[0][1]


@pytest.mark.slow
@outside.needs("cachebox")
def test_typical_values_have_a_line_each_and_a_mean():
    *kinds, mean = table("peers", "--seed", "2", "typical values, `get`")

    assert len(kinds) == 7
    assert all("cachebox" in row[1] for row in kinds)
    assert "geometric mean" in mean[0]


def test_a_request_is_timed_from_when_it_was_due():
    samples = Samples()
    # Both requests of the one client are due at once, so the second waits for the first.
    run_round(lambda _key: time.sleep(0.05), [[(0, ["a"]), (0, ["b"])]], partial(time.sleep, 0.001), samples)

    assert samples.requests[1] >= 0.1


@pytest.mark.slow
def test_the_latency_suite_has_every_row(capfd):
    command = [sys.executable, RUN, "latency", "--scale", "0.01"]
    subprocess.run(command, timeout=170, check=True)

    printed = capfd.readouterr().out
    for words in ("gave up their turn", "p99.9", "64 threads", "two threads", "dataclass", "Zipf", "`put` of 50 rows"):
        assert words.replace("`", "") in printed.replace("`", "")


def test_a_target_is_judged_against_the_best_peer_and_not_without_one():
    results = [
        Result("fast", 3.0, {"a": 2.0, "b": 9.0}, ratio_max(1.5)),
        Result("slow", 3.2, {"a": 9.0, "b": 2.0}, ratio_max(1.5)),
        Result("alone", 1.0, {}, ratio_max(1.5)),
        Result("trips", 2.0, {"a": 3.0}, Target(1)),
        Result("rate", 5.0, {"a": 2.0, "b": 9.0}, Target(1, is_ratio=True, is_minimum=True), is_rate=True),
    ]
    lines = report.text(results).splitlines()
    assert [line.split()[-1] for line in lines[2:7]] == ["met", "MISSED", "x", "MISSED", "MISSED"]
    assert lines[-1] == "1 of 4 targets are met."


def test_a_target_can_name_its_peer():
    target = ratio_max(1.5, "b")
    assert [Result("row", 3.0, others, target).ratio for others in ({"a": 1.0, "b": 6.0}, {"a": 1.0})] == [0.5, None]


def test_figures_are_short():
    lines = report.markdown([figure("row", value) for value in (0.0874, 4.126, 3, 71_400.2)]).splitlines()
    assert [line.split(" | ")[2] for line in lines[2:]] == ["0.09", "4.13", "3", "71,400"]
