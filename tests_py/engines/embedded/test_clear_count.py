"""`clear()` of a cache in the process returns the number of values removed."""

import asyncio

import pytest

from distributed_consistent_cache import AsyncCache, Cache, ManualClock


@pytest.mark.parametrize(("nodes", "replicas"), [(1, 1), (3, 3), (7, 2)])
def test_each_value_counts_once_however_many_replicas_it_has(nodes, replicas):
    with Cache(nodes, replicas) as cache:
        cache.put_many({f"key {number}": number for number in range(1000)})
        assert (cache.clear(), cache.clear()) == (1000, 0)


def test_tombstones_and_expired_values_are_not_counted():
    clock = ManualClock()
    with Cache(clock=clock, gossip_interval=None) as cache:
        cache.put_many({f"short {number}": number for number in range(2000)}, ttl=5)
        cache.put_many({f"long {number}": number for number in range(30)}, ttl=500)
        cache.remove("long 0")
        clock.advance(6)
        assert cache.clear() == 29


def test_count_is_exact_while_a_node_is_down():
    with Cache(5, 3) as cache:
        cache.put_many({f"key {number}": number for number in range(1000)})
        cache.fail_node(2)
        assert cache.clear() == 1000


def test_count_of_a_full_cache_is_at_most_its_length():
    with Cache(5, 3, "64KiB") as cache:
        cache.put_many({f"key {number}": "x" * 100 for number in range(5000)})
        cache.sync()
        length = len(cache)
        assert 0.9 * length <= cache.clear() <= length < 5000


def test_async_clear_returns_the_count():
    with Cache() as cache:
        cache.put_many({"a": 1, "b": 2})
        assert asyncio.run(AsyncCache(cache).clear()) == 2
