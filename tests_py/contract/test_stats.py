"""Statistics add up: each get is one hit or one miss, each write was taken or refused, and each counts once."""

from typing import Any

import pytest

from distributed_consistent_cache import Cache, Stats
from support.fixture_types import MakeCache
from support.threads import RunThreads


def check_sums(stats: Stats) -> None:
    assert sum(stats.misses_by_reason.values()) == stats.misses
    assert stats.hit_rate == (stats.hits / (stats.hits + stats.misses) if stats.hits + stats.misses else 0.0)


def test_counters_of_a_new_cache_are_zero(cache: Cache) -> None:
    stats = cache.stats()
    check_sums(stats)
    assert (stats.hits, stats.misses, stats.puts, stats.removes, stats.evictions, stats.keys) == (0, 0, 0, 0, 0, 0)


def test_each_call_counts_once(cache: Cache) -> None:
    assert cache.put("key", 1, 5)
    assert not cache.put("key", 0, 4)
    assert cache.get("key") == (1, 5)
    assert cache.get("other") == (None, -1)
    assert cache.get_many(["key", "other", "third"]) == {"key": (1, 5)}
    assert not cache.remove("key", 4)
    assert cache.remove("key", 6)
    assert not cache.remove("other", 1)
    # These are no reads of a user.
    assert "key" not in cache
    cache.explain("key")
    assert len(cache) == 0
    stats = cache.stats()
    check_sums(stats)
    assert (stats.hits, stats.misses) == (2, 3)
    assert (stats.puts, stats.puts_refused, stats.removes, stats.removes_refused) == (1, 1, 2, 1)


def test_a_result_that_cannot_be_stored_is_one_miss(cache: Cache) -> None:
    cache.get_or_compute("key", lambda: lambda: "not picklable", ttl=60)
    stats = cache.stats()
    assert (stats.misses, stats.fills_lost) == (1, 1)


def test_bulk_calls_count_each_item(cache: Cache) -> None:
    cache.put_many({f"key {number}": number for number in range(1000)}, timestamp=2)
    cache.put_many({f"key {number}": number for number in range(10)}, timestamp=1)
    cache.get_many(f"key {number}" for number in range(500, 1500))
    cache.remove_many([f"key {number}" for number in range(100)], 3)
    stats = cache.stats()
    check_sums(stats)
    assert (stats.puts, stats.puts_refused, stats.removes, stats.keys) == (1000, 10, 100, 900)
    assert (stats.hits, stats.misses) == (500, 500)


@pytest.mark.parametrize("read_quorum", ["one", "majority", "all"])
def test_hit_counts_once_with_any_read_quorum(read_quorum: Any, make_cache: MakeCache) -> None:
    cache = make_cache(replicas=3, read_quorum=read_quorum)
    cache.put_many({f"key {number}": number for number in range(100)}, 1)
    for number in range(150):
        cache.get(f"key {number}")
    stats = cache.stats()
    check_sums(stats)
    assert (stats.hits, stats.misses) == (100, 50)


def test_counters_add_up_under_many_threads(cache: Cache, run_threads: RunThreads) -> None:
    def work(thread: int) -> None:
        for number in range(100):
            cache.put(f"key {number}", thread, thread)
            cache.get(f"key {number + thread}")
            cache.remove(f"key {number}", thread)

    run_threads(16, work)
    stats = cache.stats()
    check_sums(stats)
    assert stats.hits + stats.misses == stats.puts + stats.puts_refused == stats.removes + stats.removes_refused == 1600
