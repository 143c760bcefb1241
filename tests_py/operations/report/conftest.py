"""Servers, caches that publish quickly, and the command."""

import functools
import json

import pytest

from distributed_consistent_cache.__main__ import main


@pytest.fixture
def server(start_server):
    return start_server()


@pytest.fixture
def connect(connect):
    """Connects caches that publish their summaries quickly."""
    options = {"prefix": "shop:", "unsigned": True, "connect_timeout": 60, "report_interval": 0.1}
    return functools.partial(connect, **options)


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
