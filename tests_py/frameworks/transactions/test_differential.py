"""Runs `differential.py` in a process of its own, because a process has only one set of Django settings."""

import json
import re
import subprocess
import sys

from support import outside
from support.paths import DOCS, TESTS

from . import guarded_reference, reference


@outside.needs("server")
def test_every_difference_from_djangos_redis_backend_is_in_the_manual():
    command = [sys.executable, "-m", "frameworks.transactions.differential", "--seeds", "5"]
    done = subprocess.run(command, cwd=TESTS, capture_output=True, text=True, timeout=170, check=False)
    assert done.returncode == 0, done.stderr
    differences = json.loads(done.stdout)
    page = (DOCS / "reference/backends.md").read_text()
    listed = set(re.findall(r"^\| \*\*(.+?)\*\*", page, re.MULTILINE))
    assert set(differences.pop("unguarded")) == {reference.RESULTS}
    assert set(differences.pop("plain")) == {reference.RESULTS, guarded_reference.RACED}
    assert [set(seen) for seen in differences.values()] == [listed, listed]
