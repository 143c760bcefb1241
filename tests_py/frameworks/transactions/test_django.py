"""Runs django_cases.py in a process of its own, because a process has only one set of Django settings."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("database", ["sqlite", "postgresql"])
def test_django_cases_pass(request, tmp_path, database):
    env = dict(os.environ)
    if database == "postgresql":
        env["DCC_TEST_POSTGRES_PORT"] = str(request.getfixturevalue("postgres_port"))
    cases = Path(__file__).with_name("django_cases.py")
    command = [sys.executable, "-m", "pytest", cases, "-p", "no:cacheprovider", f"--basetemp={tmp_path}"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
