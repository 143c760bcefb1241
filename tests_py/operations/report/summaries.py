"""Reads the summaries that processes leave on a server."""

import json
import time

import pytest

from support.topologies import poll

# `PERIOD_MS` of the native module.
_PERIOD_SECONDS = 120
_TEST_SECONDS_MAX = 20


@pytest.fixture(name="server")
def server_fixture(server):
    """A server, once the test fits into the current period. The end of a period publishes a summary of its own."""
    poll(lambda: time.time() % _PERIOD_SECONDS < _PERIOD_SECONDS - _TEST_SECONDS_MAX, "the next period")
    return server


def stored(server):
    """The summaries on a server."""
    return [text for name in server.ask("KEYS", "*~report:*") for text in server.ask("HVALS", name)]


def close(server, cache):
    """Close a cache, and wait for the last summary, which it sends without waiting."""
    closed_ms = time.time() * 1000 - 5
    cache.close()
    poll(lambda: any(json.loads(text)["time_ms"] >= closed_ms for text in stored(server)), "the last summary")
