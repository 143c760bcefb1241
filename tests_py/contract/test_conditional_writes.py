"""Conditional writes are atomic: of several concurrent attempts, one succeeds."""

import math
import time
from typing import Any

import pytest

from distributed_consistent_cache import Cache


def test_compare_and_put_succeeds_once_for_a_read_timestamp(cache: Cache[Any]) -> None:
    cache.put("visits", 1)
    _, seen = cache.get("visits")
    assert cache.compare_and_put("visits", 2, seen)
    assert not cache.compare_and_put("visits", 3, seen)
    value, timestamp = cache.get("visits")
    assert value == 2
    assert timestamp > seen


def test_only_one_of_two_identical_conditional_writes_succeeds(cache: Cache[Any]) -> None:
    # Both writes have the next timestamp, where the clock is behind what was read.
    ahead = cache.now() + 1_000_000
    cache.put("visits", 1, timestamp=ahead)
    assert [cache.compare_and_put("visits", 2, ahead) for _ in range(2)] == [True, False]

    # After a stall, the clock has passed that timestamp and dates the write.
    _, swapped = cache.get("visits")
    assert swapped == ahead + 1 or ahead < swapped <= time.time_ns() // 1000
    assert [cache.compare_and_remove("visits", swapped) for _ in range(2)] == [True, False]


def test_compare_and_put_accepts_minus_one_for_a_missing_key(cache: Cache[Any]) -> None:
    assert cache.compare_and_put("first", "Ada", cache.get("first")[1])
    assert not cache.compare_and_put("first", "Bob", -1)
    cache.remove("first")
    assert cache.compare_and_put("first", "Cyd", -1)
    assert cache.get("first")[0] == "Cyd"


def test_compare_and_put_fails_after_a_remove(cache: Cache[Any]) -> None:
    cache.put("key", 1)
    _, seen = cache.get("key")
    cache.remove("key")
    assert not cache.compare_and_put("key", 2, seen)
    assert not cache.compare_and_remove("key", seen)
    assert cache.get("key") == (None, -1)


def test_conditional_write_increments_a_caller_supplied_timestamp(cache: Cache[Any]) -> None:
    cache.put("row", "seventh", timestamp=7)
    assert cache.compare_and_put("row", "eighth", 7)
    assert cache.get("row") == ("eighth", 8)
    assert cache.compare_and_remove("row", 8)
    assert cache.put("row", "ninth", timestamp=9), "the next version is not shut out"


@pytest.mark.parametrize(
    ("expected", "error"), [(-2, ValueError), ("1", TypeError), (None, TypeError), (2**63, ValueError)]
)
def test_compare_and_put_rejects_an_invalid_timestamp(cache: Cache[Any], expected: Any, error: type[Exception]) -> None:
    with pytest.raises(error, match="expected"):
        cache.compare_and_put("key", 1, expected)
    assert "key" not in cache


def test_add_needs_a_missing_key_and_replace_a_present_one(cache: Cache[Any]) -> None:
    assert not cache.replace("key", 0)
    assert "key" not in cache
    assert cache.add("key", 1, ttl=60)
    assert not cache.add("key", 2)
    assert 0 < (cache.ttl("key") or math.inf) <= 60
    assert cache.replace("key", 3)
    assert cache.get("key")[0] == 3
    assert cache.ttl("key") is None


def test_incr_adds_and_keeps_the_ttl(cache: Cache[Any]) -> None:
    assert [cache.incr("visits", ttl=60), cache.incr("visits", 10), cache.incr("visits", -1)] == [1, 11, 10]
    assert 0 < (cache.ttl("visits") or math.inf) <= 60
    cache.put("name", "Ada")
    with pytest.raises(TypeError, match="str, not int; nothing changed"):
        cache.incr("name")
    assert cache.get("name")[0] == "Ada"


def test_pop_gives_a_value_once(cache: Cache[Any]) -> None:
    cache.put("job", "paint", timestamp=1)
    assert cache.pop("job") == ("paint", 1)
    assert cache.pop("job", "nothing") == ("nothing", -1)


def test_get_and_touch_extends_the_ttl(cache: Cache[Any]) -> None:
    cache.put("session", "Ada", timestamp=1, ttl=60)
    assert cache.get_and_touch("session", 600) == ("Ada", 1)
    assert (cache.ttl("session") or 0) > 60
    assert cache.get_and_touch("absent", 60, "nothing") == ("nothing", -1)


def test_add_pop_and_incr_are_atomic_across_threads(cache: Cache[Any], run_threads: Any) -> None:
    assert sum(run_threads(16, lambda number: cache.add("lock", number))) == 1
    popped = run_threads(16, lambda _: cache.pop("lock")[1] >= 0)
    assert sum(popped) == 1
    run_threads(8, lambda _: [cache.incr("count") for _ in range(25)])
    assert cache.get("count")[0] == 200


def test_rejected_add_keeps_the_existing_value(cache: Cache[Any], run_threads: Any) -> None:
    def take_turns(number: int) -> None:
        for _ in range(15):
            while not cache.add("turn", number, 600):
                pass
            time.sleep(0.001)
            assert cache.get("turn")[0] == number
            cache.remove("turn")

    # Also while the clock goes on from one that is ahead.
    cache.put("turn", None, cache.now() + 1_000_000)
    cache.remove("turn")
    run_threads(4, take_turns)


def test_pop_that_misses_keeps_a_concurrent_add(cache: Cache[Any], run_threads: Any) -> None:
    def produce() -> None:
        for job in range(50):
            while not cache.add("job", job):
                pass

    def consume() -> None:
        for job in range(50):
            while (found := cache.pop("job"))[1] < 0:
                time.sleep(0.0001)
            assert found[0] == job

    run_threads(2, lambda number: consume() if number else produce())


def test_remove_after_a_miss_spares_later_writes_and_the_next_version(cache: Cache[Any]) -> None:
    cache.put("row", "seventh", timestamp=7)
    assert not cache.compare_and_remove("row", -1)
    assert [cache.pop("row"), cache.pop("row")] == [("seventh", 7), (None, -1)]
    assert cache.put("row", "eighth", timestamp=8)
