"""Runs Python source in a new interpreter, for the fixture `run_program`."""

import contextlib
import os
import signal
import subprocess
import sys
import textwrap
from typing import Protocol

import pytest

from distributed_consistent_cache import _local
from support import outside
from support.paths import TESTS


class RunProgram(Protocol):
    """The type of the fixture `run_program`."""

    def __call__(self, source: str, *, seconds: float = 60.0) -> str:
        """Run Python source in a new interpreter, with warnings off, and return what it printed. It can import what
        tests can.

        The test fails if it is not done after so many seconds, exits with anything but 0, or writes to stderr. So a
        program that starts a server must close its caches: they would log that the server is killed at exit.
        """
        ...


def run_in_new_interpreter(source: str, *, seconds: float = 60.0) -> str:
    folders = [str(TESTS), *filter(None, [os.environ.get("PYTHONPATH")])]
    # A session of its own, so that what it forked can be ended with it.
    process = subprocess.Popen(
        [sys.executable, "-W", "ignore", "-X", "faulthandler", "-c", textwrap.dedent(source)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(folders)},
        start_new_session=True,
    )
    try:
        output, errors = process.communicate(timeout=seconds)
    except subprocess.TimeoutExpired:
        _end_session(process.pid)
        output, errors = process.communicate()
        pytest.fail(f"the program was not done after {seconds:g} s\nstdout: {output}\nstderr: {errors}")
    if _local.HOW_TO_INSTALL in errors:
        outside.require("server")
    assert (process.returncode, errors) == (0, ""), (
        f"exit code {process.returncode}\nstdout: {output}\nstderr: {errors}"
    )
    return output


def _end_session(leader: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(leader, signal.SIGKILL)
