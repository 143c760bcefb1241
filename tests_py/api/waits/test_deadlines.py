"""Stampede protection starves no caller: neither one with a deadline, nor one behind a refresh."""

import asyncio

import pytest

from distributed_consistent_cache import AsyncCache, Cache
from distributed_consistent_cache._compute import waiting as waiting_module
from distributed_consistent_cache._drivers import abandoned_waits
from support.helpers import wait_until_async

from .callers import GUARD_SECONDS, hanging, start, unexpected, wait_for_waiters


async def waiting(cache, factory):
    """Start a call, and return its task once it waits."""
    before = cache.stats().compute_waits
    task = asyncio.create_task(AsyncCache(cache).get_or_compute("key", factory, ttl=60))
    await wait_until_async(lambda: cache.stats().compute_waits > before)
    return task


def test_cancelled_leader_hands_over_to_the_newest_waiter(connect, monkeypatch):
    monkeypatch.setattr(waiting_module, "_POLL_SECONDS_MAX", waiting_module._POLL_SECONDS)
    first = connect()
    second = connect()

    async def main():
        leader = asyncio.create_task(AsyncCache(first).get_or_compute("key", asyncio.Event().wait, ttl=60))
        await wait_until_async(lambda: first.stats().computed == 1)
        waiters = [await waiting(second, lambda number=number: number) for number in range(3)]
        leader.cancel()
        return await asyncio.gather(*waiters)

    assert asyncio.run(main()) == [2, 2, 2]


def test_new_caller_takes_over_after_two_waiters_were_cancelled(connect, limits, monkeypatch):
    monkeypatch.setattr(abandoned_waits, "_TAKEOVER_SECONDS_MIN", 1e-6)
    cache = connect()

    async def main():
        for _ in range(2):
            task = await waiting(cache, unexpected)
            task.cancel()
            await asyncio.wait([task])
        return await asyncio.wait_for(AsyncCache(cache).get_or_compute("key", lambda: "new", ttl=60), GUARD_SECONDS)

    with hanging(connect()):
        assert asyncio.run(main()) == "new"


def test_new_caller_takes_over_after_two_waiters_timed_out(connect, monkeypatch):
    monkeypatch.setattr(abandoned_waits, "_TAKEOVER_SECONDS_MIN", 1e-6)
    cache = connect()
    with hanging(connect()):
        for _ in range(2):
            with pytest.raises(TimeoutError):
                cache.get_or_compute("key", unexpected, ttl=60, timeout=0.01)
        assert cache.get_or_compute("key", lambda: "new", ttl=60, timeout=0.01) == "new"


@pytest.mark.parametrize("options", [{"stale": 600}, {"stale": 600, "soft_timeout": 0}, {"refresh_ahead": 0.0}])
def test_caller_without_a_value_does_not_wait_for_a_refresh(connect, options):
    first = connect()
    second = connect()
    first.put("key", "old", ttl=59)

    with hanging(first, **options):
        second.remove("key")
        assert second.get_or_compute("key", lambda: "new", ttl=60, timeout=1) == "new"
    assert second.stats().compute_waits == 0


def test_one_caller_refreshes_among_all_processes(connect):
    first = connect()
    first.put("key", "old", ttl=59)
    with hanging(first, stale=600):
        assert connect().get_or_compute("key", unexpected, ttl=60, stale=600) == "old"


@pytest.mark.slow
@pytest.mark.parametrize("is_stale", [False, True])
def test_1000_concurrent_calls_run_the_function_once(connect, is_stale):
    caches = [connect() for _ in range(4)]
    calls = []
    if is_stale:
        caches[0].put("key", "old", ttl=300)

    def arrived():
        return sum(cache.stats().compute_waits + cache.stats().stale_answers for cache in set(caches))

    async def load():
        calls.append(1)
        await wait_until_async(lambda: arrived() >= 999)
        return "new"

    async def main():
        options = {"ttl": 60, "stale": 600, "soft_timeout": GUARD_SECONDS}
        return await asyncio.gather(
            *(AsyncCache(cache).get_or_compute("key", load, **options) for cache in caches * 250)
        )

    assert asyncio.run(main()).count("new") == (1 if is_stale else 1000)
    assert calls == [1]


def test_waiter_whose_stale_value_is_invalidated_computes_a_new_one(limits):
    cache = Cache(nodes=1)
    cache.put("key", "old", ttl=59)
    with hanging(cache, stale=600):
        result = start(cache.get_or_compute, "key", lambda: "new", ttl=60, stale=600, timeout=3600)
        wait_for_waiters([cache], 1)
        cache.remove("key")
        assert result() == "new"
