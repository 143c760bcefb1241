"""One call says whether a get finds a key, and why not; the statistics count the same."""

from typing import Any

import pytest

from distributed_consistent_cache import Cache, KeyTooLargeError, ManualClock
from support.fixture_types import MakeCache, State


@pytest.mark.parametrize(
    ("key", "error"), [(7, TypeError), (None, TypeError), ("k" * 70_000, KeyTooLargeError)], ids=str
)
def test_a_bad_key_is_refused(key: Any, error: type[Exception], cache: Cache) -> None:
    with pytest.raises(error):
        cache.explain(key)


@pytest.fixture
def filled(make_cache: MakeCache) -> Cache:
    """Keys that are found, and keys that are not, for each reason that a cache with room has."""
    # A server drops an entry with a very short TTL a second after it expires, and the reason of its miss changes.
    clock = ManualClock()
    cache = make_cache(clock=clock)
    cache.put_many({f"key {number}": number for number in range(100)}, 1)
    cache.remove_many([f"key {number}" for number in range(0, 100, 3)], 2)
    cache.put_many({f"key {number}": "ends" for number in range(0, 100, 7)}, 3, ttl=500)
    cache.put_many({f"key {number}": "goes on" for number in range(0, 100, 11)}, 4, ttl=1000)
    clock.advance(501)
    return cache


def test_explain_agrees_with_get_and_with_the_miss_counters(filled: Cache) -> None:
    met = set()
    for number in range(120):
        key = f"key {number}"
        explained, before = filled.explain(key), filled.stats().misses_by_reason
        assert explained.key == key
        timestamp = filled.get(key)[1]
        assert explained.hit is (timestamp >= 0)
        assert explained.timestamp == (timestamp if timestamp >= 0 else None)
        after, reason = filled.stats().misses_by_reason, explained.reason
        assert after == (before if reason is None else before | {reason: before[reason] + 1})
        met.add(reason)
    assert met == {None, "never_seen", "removed", "expired"}


def test_explain_has_no_side_effects(filled: Cache, state: State) -> None:
    before, stats = state(filled), filled.stats()
    for number in range(120):
        filled.explain(f"key {number}")
    assert (filled.stats().hits, filled.stats().misses) == (stats.hits, stats.misses)
    assert state(filled) == before
