"""Servers, caches that publish quickly, and the command."""

import contextlib
import json

import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache.__main__ import main


@pytest.fixture
def server(start_server):
    return start_server()


@pytest.fixture
def connect():
    """`Cache.connect` with timeouts that a busy machine does not reach. The caches are closed after the test."""
    options = {"prefix": "shop:", "unsigned": True, "timeout": 20, "connect_timeout": 60, "report_interval": 0.1}
    with contextlib.ExitStack() as stack:
        yield lambda url, **others: stack.enter_context(Cache.connect(url, **options | others))


@pytest.fixture
def dccache(capsys):
    """Run a command, check its exit code, and return its output."""

    def run(*words, code=0):
        assert main(words) == code
        return capsys.readouterr().out

    return run


@pytest.fixture
def report(dccache):
    """Return the report as JSON."""
    return lambda url, *words: json.loads(dccache("report", "--server", url, "--json", *words))
