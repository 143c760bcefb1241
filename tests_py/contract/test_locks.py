"""`Cache.lock` has one holder at a time, and only that holder releases or extends it."""

import asyncio
import contextlib
import os
import threading
import uuid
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


def test_caller_whose_attempt_has_failed_owns_nothing(cache):
    shared = cache.lock("job", TTL)

    def in_thread():
        assert not shared.acquire(timeout=0.01)
        assert not shared.owned()
        for call in (shared.extend, shared.release):
            with pytest.raises(LockNotOwnedError, match="does not hold"):
                call()

    with shared, ThreadPoolExecutor(1) as pool:
        pool.submit(in_thread).result()
        # The holder's own second attempt changes nothing.
        assert not shared.acquire(blocking=False)
        assert shared.owned()


def test_task_whose_attempt_has_failed_or_was_cancelled_owns_nothing(cache):
    shared = AsyncCache(cache).lock("job", TTL)

    async def refused():
        return await shared.acquire(blocking=False), await shared.owned()

    async def cancelled():
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.01):
                await shared.acquire()
        return False, await shared.owned()

    async def main():
        async with shared:
            assert await asyncio.gather(refused(), cancelled()) == [(False, False)] * 2

    asyncio.run(main())


def test_held_lock_is_handed_to_another_thread_and_back(cache):
    lock = cache.lock("job", TTL)
    with ThreadPoolExecutor(1) as pool:
        for _ in range(2):
            assert lock.acquire(blocking=False)
            assert pool.submit(lock.owned).result()
            pool.submit(lock.extend).result()
            pool.submit(lock.release).result()

            assert pool.submit(lock.acquire, blocking=False).result()
            lock.release()

        # A pool may end a block in any of its threads, also in one that has once waited in vain.
        lock.__enter__()
        assert not pool.submit(lock.acquire, blocking=False).result()
        pool.submit(lock.__exit__, None, None, None).result()
    assert not lock.locked()


@pytest.mark.parametrize("helper", ["task", "thread"])
def test_caller_that_has_failed_owns_the_lock_that_its_helper_acquires(cache, helper):
    lock = AsyncCache(cache).lock("job", TTL)

    async def main():
        with cache.lock("job", TTL):
            assert not await lock.acquire(blocking=False)

        # Before Python 3.12, `asyncio.wait_for` starts such a task.
        attempt = lock.acquire()
        assert await (asyncio.create_task(attempt) if helper == "task" else asyncio.to_thread(asyncio.run, attempt))
        await lock.release()
        assert not await lock.locked()

    asyncio.run(main())


def test_failed_call_in_to_thread_does_not_bar_its_thread_from_a_handover(cache):
    lock = cache.lock("job", TTL)

    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        for _ in range(2):
            assert lock.acquire(blocking=False)
            await asyncio.to_thread(lock.release)

            assert lock.acquire(blocking=False)
            assert not await asyncio.to_thread(lock.acquire, blocking=False)
            assert not await asyncio.to_thread(lock.owned)
            lock.release()

    asyncio.run(main())


def test_caller_that_has_failed_does_not_own_the_next_holders_lock(cache):
    shared = cache.lock("job", TTL)
    with ThreadPoolExecutor(1) as pool:
        with shared:
            assert not pool.submit(shared.acquire, blocking=False).result()
        assert shared.acquire()
        assert not pool.submit(shared.owned).result()


def test_thread_that_was_handed_a_lost_lock_releases_the_next(cache):
    lock = cache.lock("job", TTL)
    with ThreadPoolExecutor(1) as pool:
        assert lock.acquire()
        cache.delete(ENTRY)
        assert isinstance(pool.submit(lock.release).exception(), LockNotOwnedError)

        assert lock.acquire()
        pool.submit(lock.release).result()
    assert not lock.locked()


def test_block_whose_lock_was_released_early_spares_the_next_holder(cache):
    shared = cache.lock("job", TTL)
    with ThreadPoolExecutor(1) as pool:
        with contextlib.suppress(LockNotOwnedError), shared:
            shared.release()
            assert pool.submit(shared.acquire).result()
        assert pool.submit(shared.owned).result()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_does_not_own_its_parents_lock(cache):
    with cache.lock("job", TTL) as lock:
        if (child := os.fork()) == 0:
            try:
                assert not lock.owned()
                for call in (lock.extend, lock.release):
                    with pytest.raises(LockNotOwnedError, match="same process"):
                        call()
                lock.__exit__(None, None, None)
                os._exit(0)
            finally:
                os._exit(1)

        assert os.waitpid(child, 0)[1] == 0
        assert lock.owned()


def test_release_that_meets_an_extension_releases_the_lock(cache):
    def keep_extending(lock, has_begun):
        with contextlib.suppress(LockNotOwnedError):
            while True:
                lock.extend()
                has_begun.set()

    with ThreadPoolExecutor(1) as pool:
        for number in range(30):
            has_begun = threading.Event()
            with cache.lock(f"job:{number}", TTL) as lock:
                heartbeat = pool.submit(keep_extending, lock, has_begun)
                assert has_begun.wait(60)
            heartbeat.result(60)
            assert not lock.locked()


class Salting:
    """Gives other bytes each time, as a serializer that encrypts does."""

    def dumps(self, value):
        return uuid.uuid4().bytes + value.encode() * 100

    def loads(self, data):
        return bytes(data[16:48]).decode()


@pytest.mark.parametrize("options", [{}, {"serializer": Salting()}], ids=["pickle", "salted"])
def test_lock_works_with_signing_compression_and_any_serializer(make_cache, options):
    cache = make_cache(signing_key=b"a key for these tests", compression="zstd", **options)
    with cache.lock("job", TTL) as lock:
        lock.extend(10 * TTL)
        assert (lock.owned(), cache.ttl(ENTRY) > 9 * TTL) == (True, True)
    assert not lock.locked()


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
