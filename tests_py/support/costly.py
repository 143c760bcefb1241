"""Moves the cases that `costly.txt` lists from `make test` to `make test-full` or `make test-faults`."""

from collections.abc import Iterable

import pytest

from support.paths import TESTS

# These tests are scripted faults, so CI also runs their costly cases.
OF_FAULTS = ("tests_py/engines/recovery/", "tests_py/engines/fleet/test_stand_ins.py")


def everyday_cases() -> dict[str, int]:
    """For each listed test, by its pytest id without parameters, how many of its cases `make test` runs."""
    lines = (TESTS / "costly.txt").read_text(encoding="utf-8").splitlines()
    rows = (line.split() for line in lines if line and not line.startswith("#"))
    return {f"{TESTS.name}/{test}": int(count) for count, test in rows}


def mark_costly(items: Iterable[pytest.Item]) -> None:
    """Mark all but the first cases of each listed test as `costly`, and as `slow` or `fault`."""
    remaining = everyday_cases()
    for item in items:
        test = item.nodeid.partition("[")[0]
        if test not in remaining or any(map(item.get_closest_marker, ("slow", "fault", "timing"))):
            continue

        if remaining[test]:
            remaining[test] -= 1
        else:
            item.add_marker(pytest.mark.fault if test.startswith(OF_FAULTS) else pytest.mark.slow)
            item.add_marker(pytest.mark.costly)
