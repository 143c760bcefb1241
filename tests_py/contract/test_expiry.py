"""A value is a hit until its TTL ends. Then it is a miss, and no older value reappears.

Ends are waited for: a deadline may be passed late by any amount on a slow machine, never early.
"""

import math
import time
from typing import Any

import pytest

from distributed_consistent_cache import Cache, ManualClock
from support.fixture_types import MakeCache
from support.helpers import wait_until

CENTURY = 100 * 365 * 24 * 3600
SHORT = 0.05
# Clocks count whole milliseconds.
SHORTEST_LIFE = SHORT - 0.002


@pytest.fixture
def cache(make_cache: MakeCache) -> Cache:
    return make_cache(replicas=3)


def test_value_is_a_hit_until_it_expires(cache: Cache) -> None:
    began = time.monotonic()
    assert cache.put("key", "value", timestamp=1, ttl=SHORT)
    found, taken = cache.get("key"), time.monotonic() - began
    assert found == ("value", 1) or taken >= SHORTEST_LIFE, f"gone after {taken:.3f} s"
    assert cache.put("stays", "value", timestamp=1)
    wait_until(lambda: cache.get("key") == (None, -1))
    assert time.monotonic() - began >= SHORTEST_LIFE
    assert "key" not in cache
    assert (len(cache), list(cache)) == (1, ["stays"])
    assert cache.get_many(["key", "stays"]) == {"stays": ("value", 1)}
    assert cache.get("key", read_quorum="all") == (None, -1)
    assert cache.ttl("key") == -1.0
    assert not cache.remove("key", timestamp=2), "there was nothing to remove any more"


def test_an_older_value_does_not_come_back_when_the_newest_expires(make_cache: MakeCache) -> None:
    clock = ManualClock()
    cache = make_cache(replicas=3, clock=clock)
    cache.put("key", "older", timestamp=1)
    cache.put("key", "newer", timestamp=2, ttl=100)
    clock.advance(101)
    assert cache.get("key") == (None, -1)
    assert not cache.put("key", "late", timestamp=1)
    assert cache.get("key") == (None, -1)


def test_ttl_returns_the_remaining_time(cache: Cache) -> None:
    cache.put("ends", 1, ttl=100)
    cache.put("goes on", 1)
    left = cache.ttl("ends")
    assert left is not None
    assert 70 < left <= 100
    assert cache.ttl("goes on") is None
    assert cache.ttl("absent") == -1.0


def test_touch_changes_only_the_ttl(cache: Cache) -> None:
    cache.put("key", ["value"], timestamp=7, ttl=100)
    for ttl, expected in [(900, 900), (60, 60), (math.inf, None), (CENTURY, CENTURY), (None, None), (95.5, 95.5)]:
        assert cache.touch("key", ttl)
        left = cache.ttl("key")
        if expected is None or left is None:
            assert left is expected, ttl
        else:
            assert expected - 30 < left <= expected
        assert cache.get("key") == (["value"], 7)
    assert not cache.touch("absent", 10)
    cache.put("large", bytes(100_000), timestamp=1)
    assert cache.touch("large", 0.001)
    wait_until(lambda: "large" not in cache)
    assert not cache.touch("large", 10), "what has expired does not come back"
    assert cache.touch("key", 0.001)
    wait_until(lambda: "key" not in cache)


def test_the_same_value_put_again_has_its_new_ttl(cache: Cache) -> None:
    for ttl, expected in [(100, 100), (60, 60), (None, None), (60, 60), (math.inf, None)]:
        assert cache.put("key", "value", timestamp=1, ttl=ttl)
        left = cache.ttl("key")
        assert left is expected or (left is not None and expected is not None and expected - 30 < left <= expected)
    cache.put("key", "value", timestamp=1, ttl=0.001)
    wait_until(lambda: "key" not in cache)
    assert cache.put("key", "value", timestamp=1)
    assert cache.get("key") == ("value", 1)


def test_default_ttl_applies_when_no_ttl_is_given(make_cache: MakeCache) -> None:
    with make_cache(default_ttl=100, clock=ManualClock()) as cache:
        cache.put("default", 1)
        cache.put("own", 1, ttl=10)
        cache.put("none", 1, ttl=math.inf)
        cache.put_many({"many": 1})
        cache.put_many({"many for ever": 1}, ttl=math.inf)
        left = {key: cache.ttl(key) for key in cache}
    assert left.pop("none") is None
    assert left.pop("many for ever") is None
    rounded = {key: None if seconds is None else round(seconds, -1) for key, seconds in left.items()}
    assert rounded == {"default": 100, "own": 10, "many": 100}


def test_put_many_applies_its_ttl_to_all_items(cache: Cache) -> None:
    assert cache.put_many(((f"key {n}", n) for n in range(600)), ttl=SHORT) == []
    assert cache.put_many({"stays": 1}) == []
    wait_until(lambda: len(cache) == 1)
    assert list(cache.get_many([f"key {n}" for n in range(600)])) == []


@pytest.mark.parametrize("ttl", [0, 0.0, -1, -0.5, math.nan, -math.inf, CENTURY + 1, 1e300, 10**400])
def test_a_ttl_that_is_out_of_range_is_refused(cache: Cache, make_cache: MakeCache, ttl: float) -> None:
    match = "^ttl is .+, but must be above 0 and at most 3153600000 seconds .+ nothing was done$"
    with pytest.raises(ValueError, match=match):
        cache.put("key", "value", ttl=ttl)
    with pytest.raises(ValueError, match=match):
        cache.put_many({"key": "value"}, ttl=ttl)
    assert "key" not in cache
    cache.put("key", "value", timestamp=1)
    with pytest.raises(ValueError, match=match):
        cache.touch("key", ttl)
    assert cache.ttl("key") is None
    with pytest.raises(ValueError, match=r"^default_ttl is "):
        make_cache(default_ttl=ttl)


@pytest.mark.parametrize("ttl", [True, "60s", b"1", [1], 1 + 0j])
def test_a_ttl_that_is_no_number_is_refused(cache: Cache, make_cache: MakeCache, ttl: Any) -> None:
    match = "^ttl must be float, int, timedelta or None, not .+; nothing was done$"
    with pytest.raises(TypeError, match=match):
        cache.put("key", "value", ttl=ttl)
    with pytest.raises(TypeError, match=match):
        cache.touch("key", ttl)
    with pytest.raises(TypeError, match=r"^default_ttl must be "):
        make_cache(default_ttl=ttl)
    assert "key" not in cache


@pytest.mark.parametrize("ttl", [5e-324, 1e-9, 0.0004])
def test_ttl_is_rounded_up_to_a_millisecond(cache: Cache, ttl: float) -> None:
    assert cache.put("key", "value", ttl=ttl)
    wait_until(lambda: "key" not in cache)
