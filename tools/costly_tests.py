"""Prints the lines of tests_py/costly.txt, from the JUnit report of an everyday run with it and heavy.txt empty.

    python tools/costly_tests.py REPORT.xml SECONDS >tests_py/costly.txt

A test keeps its first cases while they fit in SECONDS. Each file keeps at least one case.
"""

import collections
import itertools
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

HEADER = "# How many cases of each test `make test` runs. `make test-full` runs the others. See tools/costly_tests.py."
ALWAYS_WHOLE = ("mission/", "compat/", "stress/")
# The main tests of their features, which keep a case whatever it costs.
ALWAYS_ONE = {
    "test_a_limit_stays_exact_when_a_zone_dies",
    "test_django_keeps_sessions_and_undoes_a_set_with_its_transaction",
    "test_each_kind_of_lock_makes_reads_current",
    "test_flask_site_caches_views_and_functions_and_keeps_sessions",
    "test_locks_counters_and_strict_quorums_need_a_replica",
    "test_native_key_equals_the_python_key",
    "test_puts_and_removes_during_an_outage_are_served_and_handed_back",
    "test_the_first_example_of_the_readme_runs_unchanged_without_a_server",
}


class Case(NamedTuple):
    file: str
    name: str
    seconds: float
    is_skipped: bool


def cases(report: Path) -> Iterator[Case]:
    for case in ElementTree.parse(report).iter("testcase"):
        parts = case.attrib["classname"].split(".")[1:]
        folders_and_module = [part for part in parts if not part[0].isupper()]
        classes = parts[len(folders_and_module) :]
        if folders_and_module:
            name = "::".join([*classes, case.attrib["name"]])
            is_skipped = case.find("skipped") is not None
            yield Case("/".join(folders_and_module) + ".py", name, float(case.attrib["time"]), is_skipped)


def durations(report: Path) -> dict[str, dict[str, list[float]]]:
    """The seconds of each case, by file and test."""
    files: dict[str, dict[str, list[float]]] = collections.defaultdict(lambda: collections.defaultdict(list))
    for case in cases(report):
        files[case.file][case.name.partition("[")[0]].append(case.seconds)
    return files


def main(report: Path, seconds_max: float) -> None:
    print(HEADER)
    for file, tests in sorted(durations(report).items()):
        if file.startswith(ALWAYS_WHOLE):
            continue

        kept = {test: sum(total <= seconds_max for total in itertools.accumulate(tests[test])) for test in tests}
        for test in ALWAYS_ONE & kept.keys():
            kept[test] = max(kept[test], 1)
        if not any(kept.values()):
            _, quickest = min((seconds[0], test) for test, seconds in tests.items())
            kept[quickest] = 1

        for test, count in sorted(kept.items()):
            if count < len(tests[test]):
                print(count, f"{file}::{test}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), float(sys.argv[2]))
