"""`Cache.lock` has one holder at a time, and only that holder releases or extends it."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import AsyncCache, LockNotOwnedError, LockTimeoutError
from support.helpers import wait_until

TTL = 600
ENTRY = "dcc:lock::job"


def test_only_the_holder_extends_and_releases(cache, style):
    holder, other = (style.of(cache).lock("job", TTL) for _ in range(2))
    assert style.run(holder.acquire())
    assert not style.run(other.acquire(blocking=False))
    assert not style.run(other.acquire(timeout=0.01))
    for call in (other.release, other.extend):
        with pytest.raises(LockNotOwnedError, match="does not hold"):
            style.run(call())
    assert [style.run(call()) for call in (holder.owned, other.owned, other.locked)] == [True, False, True]

    style.run(holder.extend(10 * TTL))
    assert cache.ttl(ENTRY) > 9 * TTL
    style.run(holder.release())
    assert not style.run(other.locked())
    assert style.run(other.acquire(blocking=False))


@pytest.mark.parametrize("is_one_object", [False, True])
def test_expired_holder_leaves_its_successor_alone(cache, is_one_object):
    first = cache.lock("job", TTL)
    second = first if is_one_object else cache.lock("job", TTL)
    assert first.acquire()
    first.extend(0.01)
    wait_until(lambda: not first.locked())

    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(second.acquire).result()
        for call in (first.extend, first.release):
            with pytest.raises(LockNotOwnedError, match="has expired"):
                call()
        assert pool.submit(second.owned).result()


def test_block_raises_after_its_timeout_or_the_loss_of_its_lock(cache):
    with cache.lock("job", TTL), pytest.raises(LockTimeoutError), cache.lock("job", TTL, timeout=0):
        pytest.fail("the lock is held")
    with pytest.raises(LockNotOwnedError), cache.lock("job", TTL):
        cache.delete(ENTRY)


def test_exception_of_a_block_is_kept_and_releases_the_lock(cache):
    with pytest.raises(KeyError), cache.lock("job", TTL):
        raise KeyError
    with pytest.raises(KeyError), cache.lock("job", TTL, timeout=0):
        raise KeyError(cache.delete(ENTRY))


def test_namespace_has_its_own_locks_which_outlast_its_clear(cache, style):
    shop = cache.namespace("shop")
    with shop.lock("job", TTL), cache.lock("job", TTL, timeout=0), shop.namespace("a").lock("job", TTL, timeout=0):
        shop.clear()
        assert not style.run(style.of(cache).namespace("shop").lock("job", TTL).acquire(blocking=False))


def test_threads_and_tasks_lose_no_update(make_cache):
    cache = make_cache(guard_sets=True)

    def in_thread():
        for _ in range(10):
            with cache.lock("count", TTL):
                cache.set("count", cache.get_value("count", 0) + 1)

    async def in_task(lock):
        for _ in range(10):
            async with lock as held:
                count = cache.get_value("count", 0)
                await held.extend()
                await asyncio.sleep(0)
                cache.set("count", count + 1)

    async def main():
        shared = AsyncCache(cache).lock("count", TTL)
        locks = [shared, shared, cache.lock("count", TTL)]
        await asyncio.gather(*map(in_task, locks), asyncio.to_thread(in_thread))

    asyncio.run(main())
    assert cache.get_value("count") == 40


def test_cancelled_task_does_not_keep_the_lock(cache):
    lock = AsyncCache(cache).lock("job", TTL, timeout=60)

    async def hold():
        async with lock:
            await asyncio.sleep(0)

    async def main():
        for turns in range(20):
            task = asyncio.create_task(hold())
            for _ in range(turns):
                await asyncio.sleep(0)
            # anyio cancels again at every await.
            while task.cancel():
                await asyncio.sleep(0)
            await hold()
        assert not await lock.locked()

    asyncio.run(main())


@pytest.mark.parametrize(("key", "ttl", "timeout"), [(1, 1, 1), ("job", None, 1), ("job", 0, 1), ("job", 1, -1)])
def test_invalid_argument_is_refused(cache, key, ttl, timeout):
    with pytest.raises((TypeError, ValueError)):
        cache.lock(key, ttl, timeout=timeout)
