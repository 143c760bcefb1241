"""Bulk calls during an outage and on full servers."""

import contextlib
import random
import time

import pytest

import outside
from distributed_consistent_cache import CacheError
from helpers import wait_until

from .conftest import wait_until_live

pytestmark = outside.needs("server")


def churn(cache, name, count):
    cache.put_many(((f"{name}:{number}", random.randbytes(8000)) for number in range(count)), ttl=3600)


def test_failed_bulk_call_invalidates_the_keys_that_it_did_not_reach(site, style):
    cache, reader = site.connect(), site.connect(near=None)
    removed, put = ([f"{name} {number}" for number in range(3000)] for name in ("removed", "put"))
    cache.put_many(dict.fromkeys(removed + put, "old"))
    with site.unreachable():
        with contextlib.suppress(CacheError):
            style.run(style.of(cache).remove_many(removed))
        with contextlib.suppress(CacheError):
            style.run(style.of(cache).put_many(dict.fromkeys(put, "new")))
    wait_until(lambda: cache.stats().journal["pending"] == 0)
    wait_until_live(cache)
    wait_until_live(reader)
    assert (len(reader.get_many(removed)), len(reader.get_many(put))) == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-random"])
def test_server_that_only_evicts_is_not_reported_cold(start, policy):
    site = start(2, "--maxmemory", "6mb", "--maxmemory-policy", policy)
    cache, events = site.connect(), []
    churn(cache, "first", 1000)
    cache.on_event(lambda event: events.append(event.kind))
    until = time.monotonic() + 3
    while time.monotonic() < until:
        churn(cache, time.monotonic(), 50)
        time.sleep(0.02)
    assert all(b"evicted_keys:0\r" not in stats for stats in site.ask("INFO", "stats"))
    assert "server_cold" not in events
