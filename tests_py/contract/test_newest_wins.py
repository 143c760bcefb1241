"""The newest write wins, in every order of arrival. A remove is a write, and is remembered."""

import math
import time
from itertools import count, permutations
from typing import Any

import pytest

from distributed_consistent_cache import Cache
from support.fixture_types import MakeCache
from support.helpers import wait_until
from support.samples.writes import BUNCHES, STORIES, Write, do

# So many copies that each way to ask, of one or of all who have them, could say something else.
COPIES = 3


@pytest.fixture
def cache(make_cache: MakeCache) -> Cache:
    return make_cache(replicas=COPIES)


def held(cache: Cache, key: str = "key") -> tuple[Any, int]:
    """What the cache says of the key; every way to ask must say the same."""
    answer = cache.get(key)
    for quorum in range(1, cache.replicas + 1):
        assert cache.get(key, read_quorum=quorum) == answer, f"of {quorum}"
    assert cache.get_many([key]) == ({key: answer} if answer[1] >= 0 else {})
    assert (key in cache) == (answer[1] >= 0) == (key in list(cache))
    assert len(cache) == len(list(cache))
    return answer


@pytest.mark.parametrize("story", STORIES)
def test_write_returns_whether_it_is_the_newest_and_reads_agree(story: str, cache: Cache) -> None:
    writes, expected = STORIES[story]
    for number, (write, answer) in enumerate(writes):
        assert do(cache, write) is answer, f"write {number}: {write}"
        held(cache)
    assert held(cache) == expected


@pytest.mark.slow
@pytest.mark.parametrize("bunch", BUNCHES)
def test_result_is_independent_of_write_order(bunch: list[Write], cache: Cache) -> None:
    ends = set()
    for number, order in enumerate(permutations(bunch)):
        for write in order:
            do(cache, write, f"order {number}")
        ends.add(repr(held(cache, f"order {number}")))
    assert len(ends) == 1


def test_remove_beats_a_put_with_an_equal_timestamp(cache: Cache) -> None:
    for value in ("a", "b", 0, None, b"", {"x": 1}):
        for order in permutations([("put", value, 1), ("remove", 1)]):
            key = f"{value!r}, first {order[0][0]}"
            for write in order:
                do(cache, write, key)  # type: ignore[arg-type]
            assert held(cache, key) == (None, -1), value


JUDGED = count()


def wins(cache: Cache, value: Any, other: Any) -> bool:
    """Whether a value replaces another one with the same timestamp, under a new key."""
    key = f"judged {next(JUDGED)}"
    assert cache.put(key, other, 1)
    return cache.put(key, value, 1)


def test_the_later_value_wins_a_timestamp_tie(cache: Cache) -> None:
    values: list[Any] = [None, True, False, 0, 1, 1.0, -1, "", "1", b"", b"1", "x" * 1000, (1,), [1], 2**70]
    for value in values:
        for other in values:
            assert wins(cache, value, other), (value, other)


def test_without_a_timestamp_writes_are_newer_in_the_order_of_the_calls(cache: Cache) -> None:
    times = []
    for number in range(1000):
        assert cache.put("key", number)
        value, timestamp = cache.get("key")
        assert value == number
        times.append(timestamp)
    assert times == sorted(set(times))
    assert cache.remove("key") is True
    assert cache.put("key", "back") is True


def test_the_clock_of_the_cache_counts_microseconds_since_1970(cache: Cache) -> None:
    before = time.time_ns() // 1000
    cache.put("key", 1)
    # The clock never gives a number twice: after many calls within a microsecond it may be a little ahead.
    assert before - 1000 <= cache.get("key")[1] <= time.time_ns() // 1000 + 100_000


def test_a_write_without_a_timestamp_replaces_one_with_the_highest(cache: Cache) -> None:
    cache.put("key", "future", 2**63 - 1)
    assert cache.put("key", "now") is True
    assert held(cache) == ("now", 2**63 - 1)

    assert cache.remove("key") is True
    assert held(cache) == (None, -1)


def test_default_is_returned_only_for_a_miss(cache: Cache) -> None:
    default = object()
    assert cache.get("key", default) == (default, -1)
    assert cache.get("key", default=default)[0] is default
    cache.put("key", None, 3)
    assert cache.get("key", default) == (None, 3)
    cache.remove("key", 4)
    assert cache.get("key", default) == (default, -1)


def test_keys_that_look_alike_are_different_keys(cache: Cache) -> None:
    # Two spellings of one letter, the empty key, a zero character, and a key that is as long as two of them.
    keys = ["é", "e\u0301", "", "\0", "\0\0", "a", "A", "a ", "aa", "a\0"]
    for timestamp, key in enumerate(keys):
        cache.put(key, timestamp, timestamp)
    assert {key: cache.get(key) for key in keys} == {key: (number, number) for number, key in enumerate(keys)}
    assert sorted(cache) == sorted(keys)


@pytest.mark.parametrize("ttl", [60, math.inf])
def test_expired_value_does_not_reject_a_put_with_its_timestamp(ttl: float, cache: Cache) -> None:
    keys = [f"page:{number}" for number in range(100)]
    for key in keys:
        assert cache.put(key, f"{key}, rendered at 12:00", timestamp=7, ttl=0.001)
    wait_until(lambda: all(cache.get(key) == (None, -1) for key in keys))
    for key in keys:
        assert cache.put(key, f"{key}, rendered at 12:05", timestamp=7, ttl=ttl)
        assert cache.get(key) == (f"{key}, rendered at 12:05", 7)
    cache.sync()
    assert all(cache.get(key)[1] == 7 for key in keys)


def test_value_expired_by_touch_does_not_reject_a_put_with_its_timestamp(cache: Cache) -> None:
    for number in range(100):
        key = f"page:{number}"
        assert cache.put(key, "first", timestamp=7)
        assert cache.touch(key, 0.001)
        while cache.get(key) != (None, -1):
            time.sleep(0.001)
        assert cache.put(key, f"second {number}", timestamp=7, ttl=60)
        assert cache.get(key) == (f"second {number}", 7)
