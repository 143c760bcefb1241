"""Under `guard_sets`, a remove keeps its errors and the calls of a subclass's methods."""

import asyncio
import contextvars

import pytest

from distributed_consistent_cache import AsyncCache, Cache


def as_other_caller(function, *args):
    return contextvars.Context().run(function, *args)


def test_a_remove_with_an_invalid_timestamp_rejects_no_set():
    with Cache(1, guard_sets=True) as cache:
        cache.get_value("key")
        cache.put("key", 0)
        for remove, keys in ((cache.remove, "key"), (cache.remove_many, ["key"])):
            with pytest.raises(ValueError, match="timestamp"):
                as_other_caller(remove, keys, -1)
        assert cache.set("key", 1)


def test_a_failed_compare_and_remove_rejects_no_set():
    with Cache(1, guard_sets=True) as cache:
        cache.get_value("key")
        cache.put("key", 0)
        assert not as_other_caller(cache.compare_and_remove, "key", 1)
        assert cache.set("key", 1)


@pytest.mark.parametrize("place", ["process", "server"])
def test_remove_many_removes_and_guards_the_keys_before_an_invalid_one(place, request, connect):
    if place == "server":
        cache = connect(request.getfixturevalue("start_server")().url, guard_sets=True)
    else:
        cache = Cache(1, guard_sets=True)

    with cache:
        cache.get_value("before")
        cache.put_many({"before": 0, "after": 0})
        with pytest.raises(TypeError):
            as_other_caller(cache.remove_many, ["before", 7, "after"])
        assert list(cache.get_many(["before", "after"])) == ["after"]

        cache.put("before", "refill")
        assert not cache.set("before", "old")


def test_the_remove_of_a_subclass_runs_once_and_releases_a_lock():
    calls = []

    class Own(Cache):
        def remove(self, key, timestamp=None):
            calls.append(key)
            return super().remove(key, timestamp)

    with Own(1, guard_sets=True) as cache:
        cache.get_value("lock")
        assert as_other_caller(cache.add, "lock", "token")
        assert as_other_caller(cache.delete, "lock")
        assert len(calls) == 1
        assert cache.add("lock", "token")


def test_the_remove_of_an_async_subclass_runs_once(connect, start_server):
    calls = []

    class Own(AsyncCache):
        async def remove(self, key, timestamp=None):
            calls.append(key)
            return await super().remove(key, timestamp)

    cache = connect(start_server().url, guard_sets=True)
    cache.put("key", 1)
    assert asyncio.run(Own(cache).delete("key"))
    assert calls == ["key"]
