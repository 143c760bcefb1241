"""Bulk calls during an outage and on full servers."""

import contextlib
import random
import time

import pytest

from distributed_consistent_cache import CacheError
from support.connecting import wait_until_live
from support.helpers import wait_until


def churn(cache, name, count):
    cache.put_many(((f"{name}:{number}", random.randbytes(8000)) for number in range(count)), ttl=3600)


def test_failed_bulk_call_invalidates_its_unsent_removes_and_results_but_keeps_stored_values(site, style):
    cache, reader = site.connect(), site.connect(near=None)
    removed, put = ([f"{name} {number}" for number in range(3000)] for name in ("removed", "put"))
    cache.put_many(dict.fromkeys(removed + put, "old"))
    cache.get_or_compute("result", lambda: "old", ttl=600)
    with site.unreachable():
        with contextlib.suppress(CacheError):
            style.run(style.of(cache).remove_many(removed))
        with contextlib.suppress(CacheError):
            style.run(style.of(cache).put_many(dict.fromkeys([*put, "result"], "new")))
    wait_until(lambda: cache.stats().journal["pending"] == 0)
    wait_until_live(cache)
    wait_until_live(reader)
    assert reader.get_many([*removed, "result"]) == {}
    # A put that was tried is written again. One that was not reached leaves the stored value, as with plain Redis.
    values = reader.get_many(put)
    assert (len(values), values[put[0]][0], values[put[-1]][0]) == (len(put), "new", "old")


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


def test_large_batch_of_computed_results_is_stored_with_a_tag_for_each(site, style):
    cache, keys = site.connect(), [f"row {number}" for number in range(1200)]
    load = style.function(lambda missing: dict.fromkeys(missing[600:], 1))
    style.run(style.of(cache).get_or_compute_many(keys, load, ttl=86_400, tags=lambda key: [key]))
    assert list(site.connect().get_many(keys)) == keys[600:]
    assert min(cache.ttl(f"dcc:tag:{key}") for key in (keys[600], keys[-1])) > 86_400


@pytest.mark.timing(alone=True)
def test_100_000_computed_results_are_stored_within_the_default_timeout(start, style):
    site = start(1)
    cache, keys = site.connect(timeout=0.25), [f"row {number}" for number in range(100_000)]

    def load(missing):
        # Long enough for the leases to be renewed.
        time.sleep(3)
        return dict.fromkeys(missing, 1)

    style.run(style.of(cache).get_or_compute_many(keys, style.function(load), ttl=600))
    assert len(site.connect(near=None).get_many(keys)) == len(keys)


def test_sweep_after_a_clear_begins_again_on_a_restarted_server(start):
    site = start(1)
    (server,), cache = site.servers, site.connect(near=None)
    cache.put_many(dict.fromkeys(map("row {}".format, range(25_000)), 1))
    cache.clear()

    def is_saved_midway():
        # One tick sweeps at most 20,000 keys, and the next one comes a second later.
        sweep = server.ask("HGET", "dcc:~ledger", "swept") or b"0 0"
        return sweep.split()[1] != b"0" and server.ask("SAVE")

    wait_until(is_saved_midway)
    with site.down():
        pass
    wait_until(lambda: b"loading:0" in server.ask("INFO", "persistence").split())
    wait_until(lambda: server.ask("KEYS", "dcc:row*") == [], seconds=60)
