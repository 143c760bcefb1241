"""Moves cases out of `make test`: those that `costly.txt` and `heavy.txt` list, and the tests of our tooling."""

from collections.abc import Iterable

import pytest

from support.paths import TESTS

# These tests are scripted faults, so CI also runs their costly cases.
OF_FAULTS = ("tests_py/engines/recovery/", "tests_py/engines/fleet/test_stand_ins.py")
OF_TOOLING = "tests_py/project/tooling/"


def _lines(file: str) -> list[str]:
    lines = (TESTS / file).read_text(encoding="utf-8").splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def _has_group(item: pytest.Item) -> bool:
    return any(map(item.get_closest_marker, ("slow", "fault", "timing", "extended")))


def everyday_cases() -> dict[str, int]:
    """For each listed test, by its pytest id without parameters, how many of its cases `make test` runs."""
    rows = map(str.split, _lines("costly.txt"))
    return {f"{TESTS.name}/{test}": int(count) for count, test in rows}


def mark_costly(items: Iterable[pytest.Item]) -> None:
    """Mark all but the first cases of each listed test as `costly`, and as `slow` or `fault`."""
    remaining = everyday_cases()
    for item in items:
        test = item.nodeid.partition("[")[0]
        if test not in remaining or _has_group(item):
            continue

        if remaining[test]:
            remaining[test] -= 1
        else:
            item.add_marker(pytest.mark.fault if test.startswith(OF_FAULTS) else pytest.mark.slow)
            item.add_marker(pytest.mark.costly)


def heavy_cases() -> set[str]:
    return {f"{TESTS.name}/{case}" for case in _lines("heavy.txt")}


def mark_extended(items: Iterable[pytest.Item]) -> None:
    heavy = heavy_cases()
    for item in items:
        if (item.nodeid in heavy or item.nodeid.startswith(OF_TOOLING)) and not _has_group(item):
            item.add_marker(pytest.mark.extended)
