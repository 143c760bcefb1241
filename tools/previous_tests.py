"""A pytest plugin for the previous release's own tests, which `tools/run-tests previous-tests` runs on the new wheel.

Only the tests in tests_py/releases/expected_failures.toml may fail. Any other failure suggests a broken program.
"""

import tomllib
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1] / "tests_py"
EXPECTED = tomllib.loads((TESTS / "releases/expected_failures.toml").read_text(encoding="utf-8"))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        case = item.nodeid.removeprefix("tests_py/")
        for kind, reasons in EXPECTED.items():
            if reason := reasons.get(case) or reasons.get(case.partition("[")[0]):
                item.add_marker(pytest.mark.xfail(reason=reason, strict=kind == "always", run=kind != "not-run"))
