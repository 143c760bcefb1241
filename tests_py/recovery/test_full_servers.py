"""Eviction causes misses, never stale values, and takes the keys that callers use least."""

import outside
from distributed_consistent_cache import Cache

pytestmark = outside.needs("server")


def test_late_result_loses_when_a_server_has_evicted_the_tombstone(site, style):
    cache, writer = site.connect(), site.connect()

    def load():
        writer.remove("row")
        assert all(site.ask("DEL", "dcc:row"))
        return "old"

    assert style.run(style.of(cache).get_or_compute("row", style.function(load), ttl=60)) == "old"
    assert (cache.get("row"), writer.get("row"), cache.stats().fills_lost) == ((None, -1), (None, -1), 1)


def test_late_result_loses_when_a_node_has_dropped_the_tombstone(style):
    with Cache(nodes=1, node_capacity="64KiB") as cache:

        def load():
            cache.remove("row")
            cache.remove_many(f"other {number}" for number in range(5000))
            return "old"

        assert style.run(style.of(cache).get_or_compute("row", style.function(load), ttl=60)) == "old"
        assert cache.get("row") == (None, -1)


def test_late_result_loses_to_a_writer_whose_clock_is_behind(site, style):
    cache, writer = site.connect(), site.connect()

    def load():
        writer.remove("row", writer.now() - 5_000_000)
        return "old"

    style.run(style.of(cache).get_or_compute("row", style.function(load), ttl=60))
    assert writer.get("row") == (None, -1)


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


def test_missing_client_limit_gets_advice(site):
    assert advice(site.connect()) == ""
    site.ask("CONFIG", "SET", "maxmemory-clients", 0)
    assert "set maxmemory-clients" in advice(site.connect())
