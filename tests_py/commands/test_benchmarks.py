"""The tables that `benches/run.py` prints, with the peers that are installed here."""

import subprocess
import sys
from pathlib import Path

import pytest

from comparison import report
from comparison.rows import Result, Target, figure, ratio_max
from support import outside

RUN = Path(__file__).parents[2] / "benches" / "run.py"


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
    words = ["95 % reads, 1 process", "hot reads", "hot key", "CPU per key", "f(1)", "trips: Django `set`"]
    rows = table("peers", *words)
    assert [word in row[0] for word, row in zip(words, rows, strict=True)] == [True] * len(words)
    assert "django-redis" in rows[2][1]


@pytest.mark.slow
@outside.needs("cachetools")
@outside.needs("diskcache")
def test_every_in_process_peer_has_a_figure():
    [(_, peers, *_)] = table("beside", "in-process `get`, dict")
    assert all(peer in peers for peer in ("pickle", "3 nodes", "lru_cache", "cachetools", "diskcache"))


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
