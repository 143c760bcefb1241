"""Concurrent misses compute once, and the result never overwrites a concurrent write."""

import math
import os
import random
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from distributed_consistent_cache import Cache, ManualClock
from support.helpers import wait_until

MakeCache = Callable[..., Cache[Any]]

# LATE_FILLS=10000 takes minutes.
LATE_FILLS = int(os.environ.get("LATE_FILLS", "100"))


class Factory:
    """Counts how often it was called. Each call lasts until `until()` is true."""

    def __init__(self, *errors: Exception, until: Callable[[], bool] = lambda: True) -> None:
        self.calls = 0
        self.errors = errors
        self.until = until
        self.lock = threading.Lock()

    def __call__(self) -> str:
        with self.lock:
            self.calls += 1
            call = self.calls
        wait_until(self.until)
        if call <= len(self.errors):
            raise self.errors[call - 1]
        return f"value {call}"


def test_value_is_computed_once_and_stored(cache: Cache[Any]) -> None:
    factory = Factory()
    assert [cache.get_or_compute("key", factory, ttl=60) for _ in range(3)] == ["value 1"] * 3
    assert cache.get("key")[0] == "value 1"
    assert 0 < (cache.ttl("key") or 0) <= 60
    assert cache.stats().computed == 1


def test_none_is_a_value_and_may_have_its_own_ttl(cache: Cache[Any]) -> None:
    calls: list[None] = []
    for _ in range(2):
        assert cache.get_or_compute("absent", lambda: calls.append(None), ttl=60, negative_ttl=30) is None
    assert len(calls) == 1
    assert 0 < (cache.ttl("absent") or 0) <= 30


def test_concurrent_misses_compute_once(cache: Cache[Any], run_threads: Any) -> None:
    factory = Factory(until=lambda: cache.stats().compute_waits >= 49)
    assert run_threads(50, lambda _: cache.get_or_compute("key", factory, ttl=60)) == ["value 1"] * 50
    assert factory.calls == 1


def test_error_reaches_only_its_caller_and_a_waiter_computes_next(cache: Cache[Any], run_threads: Any) -> None:
    factory = Factory(KeyError("first"), StopIteration("second"), until=lambda: cache.stats().compute_waits >= 11)

    def call(_: int) -> str:
        try:
            value: str = cache.get_or_compute("key", factory, ttl=60)
        except (KeyError, StopIteration, RuntimeError) as error:
            # No coroutine can raise a StopIteration.
            return "second" if isinstance(error, RuntimeError) else str(error.args[0])
        return value

    results = run_threads(12, call)
    assert sorted(results) == ["first", "second", *["value 3"] * 10]
    assert factory.calls == 3


def test_remove_or_put_during_a_computation_wins(cache: Cache[Any]) -> None:
    def removed() -> str:
        cache.put("key", "old")
        cache.remove("key")
        return "computed from what was there before"

    assert cache.get_or_compute("key", removed, ttl=60) == "computed from what was there before"
    assert cache.get("key") == (None, -1)

    def replaced() -> str:
        cache.put("key", "newer")
        return "computed"

    assert cache.get_or_compute("key", replaced, ttl=60) == "newer"
    assert cache.get("key")[0] == "newer"
    assert cache.stats().fills_lost == 2


def test_late_fill_loses_to_a_concurrent_remove(cache: Cache[Any]) -> None:
    rows, key = {"row": 0}, "row"

    def read() -> int:
        row = rows["row"]
        time.sleep(random.random() / 2_000)
        return row

    for number in range(1, LATE_FILLS):
        reader = threading.Thread(target=lambda: cache.get_or_compute(key, read, ttl=60))
        reader.start()
        time.sleep(random.random() / 2_000)
        rows["row"] = number
        cache.remove(key)
        reader.join()
        value, timestamp = cache.get(key)
        assert timestamp < 0 or value == number


def test_a_caller_after_a_remove_does_not_get_the_earlier_result(cache: Cache[Any], run_threads: Any) -> None:
    rows, reads, first_returned = {"row": "old"}, threading.Event(), threading.Event()

    def read() -> str:
        row = rows["row"]
        reads.set()
        wait_until(first_returned.is_set if row == "new" else lambda: cache.stats().compute_waits > 0)
        return row

    def call(number: int) -> str:
        if number == 1:
            reads.wait()
            rows["row"] = "new"
            cache.remove("row")
        value: str = cache.get_or_compute("row", read, ttl=60)
        first_returned.set()
        return value

    assert run_threads(2, call) == ["old", "new"]


@pytest.mark.timing
def test_a_result_that_cannot_be_stored_reaches_all_waiters(
    cache: Cache[Any], run_threads: Any, caplog: pytest.LogCaptureFixture
) -> None:
    calls = []

    def lock() -> Any:
        wait_until(lambda: cache.stats().compute_waits >= 19)
        # No counter shows when the waiters have joined a second computation.
        time.sleep(0.1)
        calls.append(threading.Lock())
        return calls[-1]

    results = run_threads(20, lambda _: cache.get_or_compute("lock", lock, ttl=60))
    assert len(calls) <= 3, "a waiter waits for at most one more computation"
    assert set(results) <= set(calls)
    assert [record.getMessage() for record in caplog.records if "cannot be stored" in record.getMessage()]


@pytest.mark.fault
def test_stale_value_is_served_while_one_caller_recomputes(make_cache: MakeCache, run_threads: Any) -> None:
    clock = ManualClock()
    cache, factory = make_cache(clock=clock), Factory()
    how: dict[str, Any] = {"ttl": 10, "stale": 100}
    assert cache.get_or_compute("key", factory, **how) == "value 1"
    clock.advance(11)
    results: list[str] = []
    factory.until = lambda: len(results) >= 9
    run_threads(10, lambda _: results.append(cache.get_or_compute("key", factory, **how)))
    assert sorted(results) == [*["value 1"] * 9, "value 2"]
    clock.advance(111)
    assert cache.get_or_compute("key", factory, **how) == "value 3"


def test_stale_value_is_served_after_an_error_without_calling_the_source_again(make_cache: MakeCache) -> None:
    clock = ManualClock()
    cache, factory = make_cache(clock=clock), Factory()
    how: dict[str, Any] = {"ttl": 10, "stale": 100, "on_error": "stale"}
    assert cache.get_or_compute("key", factory, **how) == "value 1"
    clock.advance(11)
    factory.errors = [OSError("the source is down")] * 99
    assert [cache.get_or_compute("key", factory, **how) for _ in range(5)] == ["value 1"] * 5
    assert factory.calls == 2
    clock.advance(111)
    with pytest.raises(OSError, match="the source is down"):
        cache.get_or_compute("key", factory, **how)


@pytest.mark.timing
def test_a_hit_close_to_expiry_is_refreshed_in_the_background(make_cache: MakeCache) -> None:
    clock = ManualClock()
    cache, factory = make_cache(clock=clock), Factory()
    how: dict[str, Any] = {"ttl": 10, "refresh_ahead": 0.5}
    assert cache.get_or_compute("key", factory, **how) == "value 1"
    clock.advance(4)
    assert cache.get_or_compute("key", factory, **how) == "value 1"
    clock.advance(2)

    # The refresh cannot end before the hit has returned. On an event loop, this factory would block the hit.
    if isinstance(cache, Cache):
        has_returned = threading.Event()
        factory.until = has_returned.is_set
        wait_until(lambda: cache.get_or_compute("key", factory, **how) == "value 1" and factory.calls == 2)
        has_returned.set()

    wait_until(lambda: cache.get_or_compute("key", factory, **how) != "value 1")
    assert (cache.get("key")[0], factory.calls) == ("value 2", 2)
    assert (cache.ttl("key") or 0) > 9


@pytest.mark.fault
def test_waiter_raises_after_its_timeout(cache: Cache[Any], run_threads: Any) -> None:
    has_timed_out = threading.Event()
    factory = Factory(until=has_timed_out.is_set)

    def call(_: int) -> str:
        try:
            value: str = cache.get_or_compute("key", factory, ttl=60, timeout=0.1)
        except TimeoutError as error:
            has_timed_out.set()
            return str(error)
        return value

    first, second = sorted(run_threads(2, call))
    assert "timed out after 0.1 seconds waiting for another caller" in first
    assert second == "value 1"


@pytest.mark.parametrize(
    "wrong",
    [
        *({"ttl": 0}, {"ttl": -1}, {"ttl": "60"}, {"stale": 0}, {"ttl": None, "stale": 5}, {"jitter": 1.5}),
        *({"refresh_ahead": 1}, {"on_error": "stale"}, {"on_error": "ignore"}, {"timeout": -1}),
    ],
    ids=str,
)
def test_wrong_arguments_are_refused_before_anything_is_computed(cache: Cache[Any], wrong: dict[str, Any]) -> None:
    factory = Factory()
    with pytest.raises((TypeError, ValueError), match="nothing was done"):
        cache.get_or_compute("key", factory, **{"ttl": 60} | wrong)
    assert (factory.calls, "key" in cache) == (0, False)


def test_a_value_that_cannot_be_read_is_recomputed(make_cache: MakeCache, reopen: MakeCache) -> None:
    cache = make_cache(signing_key=b"0123456789abcdef")
    cache.put("key", "signed by another")
    other = reopen(cache, signing_key=b"fedcba9876543210")
    assert other.get_or_compute("key", lambda: "mine", ttl=60) == "mine"
    assert other.get("key")[0] == "mine"


def test_a_value_with_an_infinite_stale_period_is_recomputed(make_cache: MakeCache) -> None:
    clock = ManualClock()
    cache, factory = make_cache(clock=clock), Factory()
    for expected in ("value 1", "value 1", "value 2"):
        assert cache.get_or_compute("key", factory, ttl=10, stale=math.inf) == expected
        clock.advance(6)


def test_none_with_a_negative_ttl_is_computed_once(cache: Cache[Any]) -> None:
    calls: list[None] = []
    for how in ({"stale": 60}, {"refresh_ahead": 0.8}):
        for _ in range(3):
            cache.get_or_compute(str(how), lambda: calls.append(None), ttl=60, negative_ttl=30, **how)
    assert len(calls) == 2


def test_pop_during_a_computation_wins(cache: Cache[Any]) -> None:
    def popped() -> str:
        cache.pop("key")
        return "computed from what was there before"

    cache.get_or_compute("key", popped, ttl=60)
    assert cache.get("key") == (None, -1)


def test_incr_ignores_a_value_with_a_cleared_tag(cache: Cache[Any]) -> None:
    cache.get_or_compute("number", lambda: 5, ttl=60, tags=["numbers"])
    cache.clear_tag("numbers")
    assert cache.incr("number") == 1


def test_global_random_state_is_unchanged(cache: Cache[Any]) -> None:
    before = random.getstate()
    cache.get_or_compute("key", lambda: 1, ttl=60, jitter=0.1)
    assert random.getstate() == before
