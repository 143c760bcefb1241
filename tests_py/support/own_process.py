"""Runs each test with the mark `own_process` in a new pytest process.

An exception from a signal handler can leave any lock of the process held. In CPython 3.14, that includes `with lock:`
(CPython issue 148874). Every later test that needs the lock would hang.
"""

import os
import re
import subprocess
import sys

import pytest

_IS_CHILD = "DCC_TEST_HAS_OWN_PROCESS"
# Below pytest's `faulthandler_timeout`, which would end the whole run.
_TIMEOUT_SECONDS = 360


def has_own_process() -> bool:
    return _IS_CHILD in os.environ


def isolated(item: pytest.Item) -> pytest.Item:
    """Return the item, or a test with the same id and marks that starts its process."""
    if has_own_process() or not item.get_closest_marker("own_process"):
        return item

    starter = pytest.Function.from_parent(item.parent, name=item.name, callobj=lambda: _run(item))
    starter.own_markers = item.own_markers
    starter.extra_keyword_matches = item.extra_keyword_matches
    return starter


def _run(item: pytest.Item) -> None:
    # Only the parent writes reports.
    environment = os.environ | {_IS_CHILD: "1", "LEFT_OUT": "", "PYTEST_ADDOPTS": ""}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-rs", "--color=no", "-p", "no:cacheprovider", item.nodeid],
        cwd=item.config.rootpath,
        env=environment,
        capture_output=True,
        text=True,
        timeout=_TIMEOUT_SECONDS,
        check=False,
    )

    if done.returncode:
        pytest.fail(f"its process exited with {done.returncode}\n{done.stdout}{done.stderr}", pytrace=False)
    if skipped := re.search(r"^SKIPPED \[1\] .*?: (.*)", done.stdout, re.MULTILINE):
        pytest.skip(skipped[1])
