"""The two builds, and worker processes that run on them."""

import os
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

import distributed_consistent_cache
from support import outside
from support.helpers import wait_until
from support.paths import TESTS

OLD = outside.PREVIOUS_RELEASE
NEW = Path(distributed_consistent_cache.__file__).parent.parent

MARKS = [outside.needs("previous release"), pytest.mark.fault]


def environment(build, **variables):
    """Return the environment in which Python imports this build."""
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (build, TESTS)))} | variables


class Worker:
    """A process that evaluates expressions in the module `application`."""

    def __init__(self, build, servers, **options):
        command = [sys.executable, "-c", "from releases import application; application.serve()"]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment(build))
        self._connecting = {"urls": [server.url for server in servers], "options": options}
        self.build = build

    def __enter__(self):
        assert Path(self("package.__file__")).is_relative_to(self.build)
        self("connect(urls, options)", **self._connecting)
        return self

    def __exit__(self, *_):
        with self._process:
            self._process.stdin.close()
            assert self._process.wait() == 0

    def __call__(self, expression, **names):
        """Return the value of the expression, which may use these names."""
        pickle.dump((expression, names), self._process.stdin)
        self._process.stdin.flush()
        value, error = pickle.load(self._process.stdout)
        assert error is None, f"{expression} failed in {self.build}:\n{error}"
        return value

    def sees(self, expression, expected, **names):
        """Wait until the expression has this value. A near cache may lag behind another process's write."""
        try:
            wait_until(lambda: self(expression, **names) == expected)
        except AssertionError:
            assert self(expression, **names) == expected, f"{expression} with {names} in {self.build}"
