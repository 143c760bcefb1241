"""Reads the summaries that processes leave on a server."""

import json
import time

from support.topologies import poll


def stored(server):
    """The summaries on a server."""
    return [text for name in server.ask("KEYS", "*~report:*") for text in server.ask("HVALS", name)]


def close(server, cache):
    """Close a cache, and wait for the last summary, which it sends without waiting."""
    closed_ms = time.time() * 1000 - 5
    cache.close()
    poll(lambda: any(json.loads(text)["time_ms"] >= closed_ms for text in stored(server)), "the last summary")
