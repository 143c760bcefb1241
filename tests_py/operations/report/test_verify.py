"""`verify=` finds a forgotten invalidation, and nothing else."""

import asyncio
import datetime
import itertools
import json
import math
import threading

import pytest
from freezegun import freeze_time

from distributed_consistent_cache import AsyncCache, Cache
from support import servers

_numbers = itertools.count()


@pytest.fixture(params=["process", "server"])
def cache(request, connect):
    if request.param == "server":
        yield connect(servers.three()[0].url, prefix=f"verify-{next(_numbers)}:")
    else:
        with Cache(nodes=1) as cache:
            yield cache


class Row:
    """Like a Django model, it equals any row with the same id."""

    def __init__(self, number, name):
        self.number, self.name, self.itself = number, name, self

    def __eq__(self, other):
        return self.number == other.number

    def __hash__(self):
        return self.number


class Plain:
    def __init__(self, **attributes):
        vars(self).update(attributes)


def readers(cache, source):
    """Every way to read `source["key"]` through the cache."""
    users, aio = cache.namespace("users"), AsyncCache(cache)

    def load():
        return source["key"]

    async def load_async():
        return source["key"]

    options = {"ttl": 60, "verify": 1}
    memoized, memoized_async = cache.memoize(**options)(load), cache.memoize(**options)(load_async)
    return {
        "memoize": memoized,
        "memoize in a namespace": users.memoize(**options)(load),
        "memoize of a coroutine": lambda: asyncio.run(memoized_async()),
        "get_or_compute": lambda: cache.get_or_compute("key", load, **options),
        "with stale": lambda: cache.get_or_compute("key", load, stale=60, **options),
        "in a namespace": lambda: users.get_or_compute("key", load, **options),
        "AsyncCache": lambda: asyncio.run(aio.get_or_compute("key", load_async, **options)),
    }


@pytest.mark.parametrize("way", list(readers(Cache(), {})))
def test_outdated_value_is_counted_logged_once_and_replaced(cache, way, caplog):
    source = {"key": 1}
    read = readers(cache, source)[way]
    assert [read(), read()] == [1, 1]
    for value in (2, 3):
        source["key"] = value
        assert [read(), read()] == [value, value]
    stats = cache.stats()
    assert (stats.computed, stats.verified, stats.mismatches) == (1, 5, 2)
    (message,) = [message for message in caplog.messages if message.startswith("verify")]
    assert "readers.<locals>.load" in message


@pytest.mark.parametrize("how", ["key", "tag", "namespace", "clear"])
@pytest.mark.parametrize("is_late", [False, True])
def test_concurrent_invalidation_is_no_mismatch(cache, how, is_late, monkeypatch):
    monkeypatch.setattr("distributed_consistent_cache._compute.verify._GRACE_SECONDS", 30)
    users = cache.namespace("users")
    invalidate = {
        "key": lambda: users.remove("key"),
        "tag": lambda: cache.clear_tag("tag"),
        "namespace": users.clear,
        "clear": cache.clear,
    }[how]
    writer = threading.Timer(0.01, invalidate)

    def load_while_it_changes():
        writer.start() if is_late else invalidate()
        return "new"

    users.get_or_compute("key", lambda: "old", ttl=60, tags=["tag"])
    assert users.get_or_compute("key", load_while_it_changes, ttl=60, tags=["tag"], verify=1) == "new"
    if is_late:
        writer.join()
    assert (cache.stats().verified, cache.stats().mismatches, users.get("key")[0]) == (1, 0, None)


def test_values_are_compared_by_their_data():
    cache = Cache(nodes=1)
    same = [
        (math.nan, float("nan")),
        (Plain(a=1, b=[math.nan]), Plain(b=[float("nan")], a=1)),
        ({"a": 1, "b": Row(1, "Ada")}, {"b": Row(1, "Ada"), "a": 1}),
    ]
    for number, (first, second) in enumerate([*same, (Row(1, "Ada"), Row(1, "Bob"))]):
        assert cache.stats().mismatches == 0
        for value in (first, second):
            cache.get_or_compute(str(number), lambda value=value: value, ttl=60, verify=1)
    assert (cache.stats().verified, cache.stats().mismatches) == (4, 1)


@pytest.mark.parametrize("way", ["memoize", "memoize of a coroutine"])
def test_mismatch_is_found_under_a_frozen_clock(cache, way, run_threads):
    source = {"key": [1, datetime.date(2020, 1, 1)]}
    read = readers(cache, source)[way]
    read()
    with freeze_time("2030-01-01"):
        source["key"] = [1, datetime.date(2020, 1, 1)]
        assert (read(), cache.stats().mismatches) == (source["key"], 0)
        source["key"] = 2
        assert run_threads(1, lambda _: read()) == [2]
    assert cache.stats().mismatches == 1


def test_serializer_that_changes_types_is_no_mismatch():
    cache = Cache(nodes=1, serializer=json)
    for _ in range(2):
        cache.get_or_compute("key", lambda: {1: (2, 3)}, ttl=60, verify=1)
    assert (cache.stats().verified, cache.stats().mismatches) == (1, 0)


def test_hit_survives_a_failing_verification(cache, caplog):
    cache.put("key", 1)
    assert [cache.get_or_compute("key", lambda: 1 // 0, ttl=60, verify=1) for _ in range(2)] == [1, 1]
    assert caplog.text.count("the cached value was returned") == 1


def test_only_the_given_share_is_verified():
    cache = Cache(nodes=1)
    for share in (0, 0.0, None, 0.1):
        assert cache.stats().verified == 0
        for _ in range(2000):
            cache.get_or_compute("key", int, ttl=60, verify=share)
    assert 100 < cache.stats().verified < 300


def test_recursive_function_verifies_only_the_outer_call():
    cache = Cache(nodes=1)

    @cache.memoize(ttl=60, verify=1)
    def fibonacci(number):
        return number if number < 2 else fibonacci(number - 1) + fibonacci(number - 2)

    assert fibonacci(25) == 75_025
    before = cache.stats().verified
    assert (fibonacci(25), cache.stats().verified) == (75_025, before + 1)


@pytest.mark.parametrize("share", [-0.1, 1.5, math.nan, "2", True])
def test_invalid_share_is_refused(share):
    cache = Cache(nodes=1)
    cache.put("key", 1)
    with pytest.raises(ValueError, match="verify is"):
        cache.memoize(ttl=60, verify=share)
    with pytest.raises(ValueError, match="verify is"):
        cache.get_or_compute("key", int, ttl=60, verify=share)


def test_batch_refuses_verify():
    with pytest.raises(TypeError, match="not for get_or_compute_many"):
        Cache(nodes=1).get_or_compute_many(["key"], dict.fromkeys, ttl=60, verify=0.1)
