"""Runs default_cases.py in a process of its own, because a process has only one set of Django settings."""

import subprocess
import sys
from pathlib import Path


def test_default_cases_pass(tmp_path):
    cases = Path(__file__).with_name("default_cases.py")
    command = [sys.executable, "-m", "pytest", cases, "-p", "no:cacheprovider", f"--basetemp={tmp_path}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
