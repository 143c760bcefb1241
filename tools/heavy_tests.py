"""Prints the lines of tests_py/heavy.txt, from the JUnit report of an everyday run made with that list empty.

    python tools/heavy_tests.py REPORT.xml >tests_py/heavy.txt

It lists the slowest 5 % of the cases, except those that `make test` must run. Each file keeps at least one case.
"""

import collections
import sys
from pathlib import Path

from costly_tests import ALWAYS_ONE, ALWAYS_WHOLE, cases

HEADER = "# The cases that `make test-extended` runs instead of `make test`. See tools/heavy_tests.py."
SHARE = 0.05


def must_stay(file: str, name: str) -> bool:
    test = name.partition("[")[0]
    is_of_threads = "threads" in f"{file}::{test}"
    return file.startswith((*ALWAYS_WHOLE, "contract/")) or is_of_threads or test in ALWAYS_ONE


def main(report: Path) -> None:
    # A skipped case must not count as the one that its file keeps.
    executed = [case for case in cases(report) if not case.is_skipped]
    slowest_first = sorted(executed, key=lambda case: -case.seconds)
    remaining = collections.Counter(case.file for case in slowest_first)

    heavy = []
    for case in slowest_first[: round(SHARE * len(slowest_first))]:
        if remaining[case.file] > 1 and not must_stay(case.file, case.name):
            remaining[case.file] -= 1
            heavy.append(f"{case.file}::{case.name}")

    print(HEADER, *sorted(heavy), sep="\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
