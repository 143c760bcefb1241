"""The installed Django's own tests of caches and sessions pass on this cache, also through `Migration`."""

import contextlib
import os
import re
import subprocess
import sys
import uuid

import pytest

from support import outside, servers
from support.paths import TESTS
from support.sources import released

pytestmark = pytest.mark.slow
CASES = "frameworks.django.django_cases"


@pytest.mark.parametrize(
    ("place", "migration"),
    [
        ("process", ""),
        pytest.param("local", "", marks=outside.needs("server")),
        pytest.param("server", "before", marks=outside.needs("server")),
        pytest.param("server", "after", marks=outside.needs("server")),
    ],
)
@pytest.mark.parametrize("wraps_get", ["", "wrapped"])
def test_djangos_own_tests_pass(monkeypatch, place, migration, wraps_get):
    monkeypatch.setenv("WRAPS_GET", wraps_get)
    theirs = released("django", "tests/cache/", "tests/sessions_tests/")
    paths = [str(theirs / "tests"), str(TESTS), os.environ.get("PYTHONPATH", "")]

    with contextlib.ExitStack() as stack:
        location = f"local:django-{uuid.uuid4().hex}" if place == "local" else ""
        if place == "server":
            server = servers.Server()
            stack.callback(server.kill)
            location = server.url

        run = subprocess.run(
            [sys.executable, "-W", "error", "-m", "django", "test", f"--settings={CASES}", CASES],
            env={**os.environ, "PYTHONPATH": os.pathsep.join(paths), "LOCATION": location, "MIGRATION": migration},
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )

    assert run.returncode == 0, run.stderr[-6000:]
    # Django 4.2 has the fewest. The skipped ones count how many entries stay of too many: this cache counts bytes.
    assert int(re.search(r"Ran (\d+) tests", run.stderr)[1]) >= 229
    assert re.search(r"OK \(skipped=6\)", run.stderr), run.stderr[-300:]
