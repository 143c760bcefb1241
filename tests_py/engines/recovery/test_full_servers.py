"""Eviction causes misses, never stale values, and takes the keys that callers use least."""

import random
import time

import pytest

from distributed_consistent_cache import Cache
from support.helpers import wait_until
from support.outside import require_no_touch


def test_result_is_not_stored_after_a_concurrent_remove_whose_tombstone_a_server_has_evicted(site, style):
    cache, writer = site.connect(), site.connect()

    def load():
        writer.remove("row")
        assert all(site.ask("DEL", "dcc:row"))
        return "old"

    assert style.run(style.of(cache).get_or_compute("row", style.function(load), ttl=60)) == "old"
    assert (cache.get("row"), writer.get("row"), cache.stats().fills_lost) == ((None, -1), (None, -1), 1)


def test_result_is_not_stored_after_a_concurrent_remove_whose_tombstone_a_node_has_dropped(style):
    with Cache(nodes=1, node_capacity="64KiB") as cache:

        def load():
            cache.remove("row")
            cache.remove_many(f"other {number}" for number in range(5000))
            return "old"

        assert style.run(style.of(cache).get_or_compute("row", style.function(load), ttl=60)) == "old"
        assert cache.get("row") == (None, -1)


def test_result_is_not_stored_after_a_concurrent_remove_by_a_client_whose_clock_is_behind(site, style):
    cache, writer = site.connect(), site.connect()

    def load():
        writer.remove("row", writer.now() - 5_000_000)
        return "old"

    style.run(style.of(cache).get_or_compute("row", style.function(load), ttl=60))
    assert writer.get("row") == (None, -1)


def test_invalidate_all_is_one_write_and_reaches_other_clients(site, style):
    source = ["old"]

    def load(number):
        return source[0]

    memoized, other = (style.of(site.connect()).memoize(style.function(load)) for _ in range(2))
    assert {style.run(other(number)) for number in range(50)} == {"old"}
    source[0] = "new"
    before = [set(keys) for keys in site.ask("KEYS", "dcc:*load*")]
    records = [server.ask("MGET", *keys) for server, keys in zip(site.servers, before, strict=True)]
    site.ask("CONFIG", "RESETSTAT")
    style.run(memoized.invalidate_all())
    assert [server.ask("MGET", *keys) for server, keys in zip(site.servers, before, strict=True)] == records
    # A fleet scans in the background.
    assert len(site.servers) > 1 or (site.calls("set"), site.calls("scan")) == (1, 0)
    wait_until(lambda: {style.run(other(number)) for number in range(50)} == {"new"})


@pytest.mark.slow
def test_near_cache_hits_refresh_the_servers_lru_order_and_background_work_does_not(site):
    if len(site.servers) > 1:
        # A fleet's repair reads every key in the background.
        require_no_touch(site.servers[0])

    cache = site.connect()
    shop = cache.namespace("shop")
    cache.put_many(dict.fromkeys(map("unused {}".format, range(50)), random.randbytes(50_000)))
    site.ask("CONFIG", "RESETSTAT")
    until = time.monotonic() + 4
    while time.monotonic() < until:
        shop.get_or_compute("hot", int, tags=["rows"], ttl=60)
        time.sleep(0.02)

    def idle(key):
        return site.ask("OBJECT", "IDLETIME", f"dcc:{key}")

    for key in (f"{shop.path()}hot", "dcc:tag:rows", "dcc:namespace:shop"):
        wait_until(lambda key=key: shop.get("hot")[0] == 0 and min(idle(key)) <= 1)
    assert min(seconds for number in range(50) for seconds in idle(f"unused {number}")) >= 3
    # This comes last: before Redis 7.2, `stats()` counts as a use of every key that it counts.
    assert cache.stats().near.hits > 50
    assert site.calls("get") < 25


def advice(cache):
    return " ".join(line for server in cache.servers() for line in server.advice)


def test_volatile_policy_gets_advice_once_an_entry_has_no_ttl(start, size):
    site = start(size, "--maxmemory-policy", "volatile-lru")
    cache = site.connect()
    cache.namespace("shop").get_or_compute("row", int, ttl=60, tags=["rows"])
    assert advice(cache) == ""
    cache.put_many(dict.fromkeys(map(str, range(20)), "no TTL"))
    assert "evicts only keys with a TTL" in advice(cache)
    assert "evicts only keys with a TTL" in advice(site.connect())


def test_server_without_maxmemory_clients_gets_advice_to_set_it(site):
    assert advice(site.connect()) == ""
    site.ask("CONFIG", "SET", "maxmemory-clients", 0)
    assert "set maxmemory-clients" in advice(site.connect())
