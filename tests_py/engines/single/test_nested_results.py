"""Nested results on a server: outdated near copies, evicted markers, recovery, and round trips."""

import itertools

import pytest

from distributed_consistent_cache import Cache
from support import servers
from support.connecting import TIMEOUT_SECONDS
from support.counting import CountingProxy
from support.helpers import wait_until

OPTIONS = {"signing_key": "a key for these tests", "timeout": TIMEOUT_SECONDS, "connect_timeout": 60}


@pytest.fixture
def server():
    server = servers.Server()
    yield server
    server.kill()


def page_of(cache, keys, value=3):
    def page():
        return [cache.get_or_compute(key, lambda: value, ttl=600) for key in keys]

    return cache.get_or_compute("page", page, ttl=600)


def test_page_from_an_outdated_near_copy_is_not_stored(server):
    server.ask("ACL", "SETUSER", "default", "-client|tracking")
    with Cache.connect(server.url, **OPTIONS) as writer, Cache.connect(server.url, staleness=600, **OPTIONS) as reader:
        writer.get_or_compute("price", lambda: 3, ttl=600)
        wait_until(lambda: reader.get("price") and reader.stats().near.hits)
        writer.remove("price")
        assert page_of(reader, ["price"], 4) == [3]
        assert page_of(writer, ["price"], 4) == [4]


def test_evicted_generation_key_invalidates_the_page(server):
    with Cache.connect(server.url, near=None, **OPTIONS) as cache:
        page_of(cache, ["price"])
        [marker] = server.ask("KEYS", "*dcc:key:*")
        assert 600 < server.ask("TTL", marker) < 86_400
        server.ask("DEL", marker)
        assert "page" not in cache


def test_key_that_no_computation_has_used_gets_no_generation_key(server):
    with Cache.connect(server.url, **OPTIONS) as cache:
        cache.get_or_compute("price", int, ttl=60), cache.put("price", 1), cache.remove("price")
        assert server.ask("KEYS", "*dcc:key:*") == []


@pytest.mark.slow
@pytest.mark.timing
def test_full_server_gets_a_second_touch_for_the_generation_key_of_an_unread_page(server):
    server.ask("CONFIG", "SET", "maxmemory", "4mb")
    server.ask("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    numbers = itertools.count()

    def write(count):
        for _ in range(count):
            server.ask("SET", f"other:{next(numbers)}", "x" * 4000)

    write(1000)
    with Cache.connect(server.url, near=None, **OPTIONS) as cache:
        wait_until(lambda: server.ask("OBJECT", "IDLETIME", server.ask("RANDOMKEY")) >= 4)
        page_of(cache, ["price"])
        [name] = server.ask("KEYS", "*dcc:key:*")
        wait_until(lambda: server.ask("OBJECT", "IDLETIME", name) >= 3)

        write(server.ask("DBSIZE") // 4)
        wait_until(lambda: server.ask("OBJECT", "IDLETIME", name) < 3)


def test_increment_invalidates_the_page(server):
    with Cache.connect(server.url, **OPTIONS) as cache:
        for likes in (3, 4):
            assert page_of(cache, ["likes"]) == [likes]
            cache.incr("likes")


def test_generation_keys_are_read_in_one_round_trip_and_deleted_in_that_of_the_remove(server):
    keys = [f"row:{row}" for row in range(100)]
    with CountingProxy(server) as proxy, Cache.connect(proxy.url, near=None, **OPTIONS) as cache:
        page_of(cache, keys)
        # One for the value, and one for its 100 markers.
        assert proxy.round_trips(lambda _: page_of(cache, keys)) == 2
        assert proxy.round_trips(lambda _: cache.remove("row:7"), lambda _: page_of(cache, keys)) == 1
        assert "page" not in cache
