"""The comparison that `make bench` prints, with the peers that are installed here."""

import subprocess
import sys
from pathlib import Path

import pytest

import outside
from comparison import report
from comparison.rows import Result, Row

PEERS = Path(__file__).parents[2] / "benches" / "peers.py"


@pytest.mark.slow
@outside.needs("server")
@outside.needs("django_redis")
def test_only_the_selected_rows_are_measured():
    words = ["f(1)", "hot key", "server CPU", "trips: Django `set`"]
    command = [sys.executable, PEERS, "--quick", "--markdown", *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    rows = [line.split(" | ") for line in done.stdout.splitlines()[2:] if line.startswith("|")]
    assert [word in row[0] for word, row in zip(words, rows, strict=True)] == [True] * len(words)
    assert all(float(row[2].replace(",", "")) > 0 for row in rows)
    assert "django-redis" in rows[1][1]


def test_a_target_is_judged_against_the_best_peer_and_not_without_one():
    results = [
        Result(Row("fast", dict, ratio_max=1.5), 3.0, {"a": 2.0, "b": 9.0}),
        Result(Row("slow", dict, ratio_max=1.5), 3.2, {"a": 9.0, "b": 2.0}),
        Result(Row("alone", dict, ratio_max=1.5), 1.0, {}),
        Result(Row("trips", dict, count_max=1), 2.0, {"a": 3.0}),
    ]
    lines = report.text(results).splitlines()
    assert [line.split()[-1] for line in lines[2:6]] == ["met", "MISSED", "x", "MISSED"]
    assert lines[-1] == "1 of 3 targets are met."
