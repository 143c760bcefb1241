"""Timestamps of the cache's clock and of the user's own: what is refused for a reason that is hard to see is told, a
remove without a timestamp shuts out no later version, and what was computed from old data loses to newer writes."""

import threading
import time
import warnings
from datetime import timedelta

import pytest

from distributed_consistent_cache import Cache, ManualClock
from support.fixture_types import MakeCache

SECONDS = 1_700_000_000


@pytest.mark.parametrize("later", [6, 5_000, SECONDS, SECONDS * 1000, SECONDS * 10**9])
def test_remove_without_a_timestamp_does_not_block_a_later_version(cache: Cache, later: int) -> None:
    removes = [cache.remove, lambda key: cache.remove_many([key])]
    for number, remove in enumerate(removes):
        key = f"row {number}"
        assert cache.put(key, "before", timestamp=later - 1)
        assert remove(key)
        assert cache.get(key) == (None, -1)
        assert cache.put(key, "late", timestamp=later - 2) is False
        assert cache.put(key, "the next", timestamp=later)
        assert cache.get(key) == ("the next", later)


@pytest.mark.parametrize("was_there", [True, False])
@pytest.mark.parametrize("meanwhile", ["remove", "put"])
def test_a_late_fill_loses_to_a_put_or_remove_during_its_computation(
    cache: Cache, meanwhile: str, was_there: bool
) -> None:
    computing, resume = threading.Event(), threading.Event()
    accepted = []

    def fill() -> None:
        as_of = cache.now()
        value = "computed from the old row"
        computing.set()
        assert resume.wait(60)
        accepted.append(cache.put("row", value, as_of))

    if was_there:
        cache.put("row", "old")
        cache.remove("row")
    thread = threading.Thread(target=fill)
    thread.start()
    assert computing.wait(60)
    if meanwhile == "remove":
        assert cache.remove("row") is False, "nothing is there, and that is remembered"
    else:
        cache.put("row", "the new row")
    resume.set()
    thread.join()
    assert accepted == [False]
    assert cache.get("row")[0] == (None if meanwhile == "remove" else "the new row")


def test_a_clear_with_a_timestamp_keeps_the_later_values_that_the_cache_has_dated(cache: Cache) -> None:
    for target in (cache, cache.namespace("shop")):
        target.put("gone", 1, SECONDS - 1)
        target.set("kept", 2)

        assert target.clear(SECONDS) == 1
        assert list(target) == ["kept"]


def test_a_clear_of_older_entries_gives_no_warning(cache: Cache) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        cache.put("newer", 1, timestamp=9)
        assert cache.clear(8) == 0
        as_of = cache.now()
        cache.put("by the clock", 2)
        assert cache.clear(as_of) == 1
        assert cache.remove_many(["by the clock"], as_of) == 0


def test_older_put_in_the_same_unit_is_rejected_without_a_warning(cache: Cache) -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        for newer, older in [(7, 6), (SECONDS, SECONDS - 1), (SECONDS * 1000, SECONDS)]:
            cache.put("key", "newer", timestamp=newer)
            assert cache.put("key", "older", timestamp=older) is False
        as_of = cache.now()
        cache.put("clock", "newer")
        assert cache.put("clock", "older", as_of) is False


def test_manual_clock_expires_values_without_waiting(make_cache: MakeCache) -> None:
    clock = ManualClock()
    with make_cache(clock=clock) as cache:
        cache.put("key", "value", ttl=60)
        clock.advance(59.5)
        assert cache.get("key")[0] == "value"
        assert cache.ttl("key") == pytest.approx(0.5, abs=0.01)
        clock.advance(timedelta(seconds=1))
        assert cache.get("key") == (None, -1)
        for wrong in (-1, "1", float("nan")):
            with pytest.raises((TypeError, ValueError), match="seconds"):
                clock.advance(wrong)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="clock must be a ManualClock or None"):
        make_cache(clock=time.time)
