"""A paused server, an oversized value or a foreign key is reported, and affects no other key."""

import asyncio
import os
import threading
import time

import pytest

from distributed_consistent_cache import AsyncCache, Cache, CacheError, ValueTooLargeError
from support import servers
from support.connecting import open_cache
from support.helpers import wait_until
from support.threads import RunThreads

KEYS = [f"key {number}" for number in range(200)]


@pytest.mark.timing(alone=True)
def test_reads_miss_no_key_while_a_server_is_paused(run_threads: RunThreads) -> None:
    all_of_them = [servers.Server() for _ in range(2)]
    missed: list[str] = []
    over = threading.Event()
    with Cache.connect([server.url for server in all_of_them], replicas=2, near=None) as cache:
        cache.put_many(dict.fromkeys(KEYS, "value"), 1)

        def stop() -> None:
            for _ in range(3):
                all_of_them[0].stop()
                time.sleep(0.7)
                all_of_them[0].resume()
                time.sleep(1.2)
            over.set()

        def read() -> None:
            while not over.is_set():
                missed.extend(key for key in KEYS if cache.get(key) != ("value", 1))

        run_threads(17, lambda number: read() if number else stop())
    for server in all_of_them:
        server.kill()
    assert missed == []


@pytest.mark.fault
def test_scans_raise_while_a_server_is_paused() -> None:
    server = servers.Server()
    with Cache.connect(server.url, timeout=2) as cache:
        cache.put_many(dict.fromkeys(KEYS, "value"), 1)
        server.stop()
        for what in (lambda: cache.clear(1), lambda: len(cache), lambda: list(cache)):
            with pytest.raises(CacheError, match="may have keys that no other server has"):
                what()
        server.resume()
        wait_until(lambda: cache.get(KEYS[0]) == ("value", 1))
        assert cache.clear(1) == len(KEYS)
    server.kill()


@pytest.mark.fault
def test_value_that_would_evict_all_others_is_rejected() -> None:
    server = servers.Server("--maxmemory", "32mb")
    with open_cache(server.url, near=None) as cache:
        cache.put_many(dict.fromkeys(KEYS, "value"), 1)
        wait_until(lambda: cache.servers()[0].bytes_max == 32 << 20)
        with pytest.raises(ValueTooLargeError, match="maxmemory"):
            cache.put("huge", os.urandom(9 << 20))
        with pytest.raises(ValueTooLargeError, match="maxmemory"):
            asyncio.run(AsyncCache(cache).put("huge", os.urandom(9 << 20)))
        refused = cache.put_many({"huge": os.urandom(100_000), "small": 1})
        assert (refused, len(cache)) == ([], len(KEYS) + 2)
    server.kill()


@pytest.mark.timing(alone=True)
def test_slow_transfer_of_a_large_value_marks_no_server_down() -> None:
    server = servers.Server("--maxmemory", "2gb")
    with Cache.connect(server.url, near=None) as cache:
        cache.put("other", 1, 1)
        large = bytes(range(256)) * (100 << 12)
        assert cache.put("large", large, 1)
        assert (cache.get("other"), cache.get("large")) == ((1, 1), (large, 1))
    server.kill()


@pytest.mark.fault
def test_an_empty_string_of_another_program_is_not_overwritten() -> None:
    server = servers.Server()
    with open_cache(server.url, prefix="shop:") as cache:
        server.ask("SET", "shop:key", "")
        with pytest.raises(CacheError, match="choose another prefix"):
            cache.put("key", 1)
        assert server.ask("EXISTS", "shop:key") == 1
    server.kill()
