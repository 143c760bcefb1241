"""A pytest plugin for the previous release's own tests, which `tools/run-tests previous-tests` runs on the new wheel.

Only the tests in tests_py/releases/expected_failures.toml may fail. Any other failure suggests a broken program.
"""

import contextlib
import runpy
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from distributed_consistent_cache._base import hints

TESTS = Path(__file__).parents[1] / "tests_py"
EXPECTED = tomllib.loads((TESTS / "releases/expected_failures.toml").read_text(encoding="utf-8"))
# The name `support` is the previous release's package here.
own_backends = runpy.run_path(str(TESTS / "support/isolation.py"))["own_backends"]


def pytest_configure(config: pytest.Config) -> None:
    # The selection names this mark, which 0.7.0 lacks.
    config.addinivalue_line("markers", "extended: not an everyday test")
    # Two of its modules import this private class, to leave its instances out.
    vars(hints)["MissingMethod"] = type("MissingMethod", (), {})


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        case = item.nodeid.removeprefix("tests_py/")
        for kind, reasons in EXPECTED.items():
            if reason := reasons.get(case) or reasons.get(case.partition("[")[0]):
                item.add_marker(pytest.mark.xfail(reason=reason, strict=kind == "always", run=kind != "not-run"))


@pytest.fixture(scope="module", autouse=True)
def _close_backends() -> Iterator[None]:
    """Their caches would log into the records of later modules."""
    with contextlib.ExitStack() as stack, own_backends(stack):
        yield
