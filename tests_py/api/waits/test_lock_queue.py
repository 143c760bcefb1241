"""The waiters of one process queue for a lock, and no exception leaves the lock held or the queue stuck."""

import asyncio
import contextlib
import contextvars
import gc
import itertools
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import AsyncCache, Cache, CacheError
from distributed_consistent_cache._locks import operations as locks
from distributed_consistent_cache._locks import queue as lock_queue
from distributed_consistent_cache.contrib.django import Cache as DjangoCache
from distributed_consistent_cache.testing import failing
from support import servers
from support.connecting import TIMEOUT_SECONDS
from support.helpers import wait_until

TTL = 600


def waiting():
    return sum(len(queue.waiters) for queue in lock_queue._queues.copy().values())


@pytest.fixture
def patient(monkeypatch):
    """A busy machine must not make the first waiter look stuck."""
    monkeypatch.setattr(lock_queue, "_OVERDUE_SECONDS", 3600)


@pytest.mark.usefixtures("patient")
def test_threads_and_tasks_are_served_in_order(connect):
    cache = connect()
    order = []

    def in_thread(number):
        with cache.lock("job", TTL):
            order.append(number)

    async def in_task(number):
        async with cache.lock("job", TTL):
            order.append(number)

    with ThreadPoolExecutor(10) as pool, cache.lock("job", TTL):
        for number in range(10):
            pool.submit(*((in_thread, number) if number % 2 else (asyncio.run, in_task(number))))
            wait_until(lambda number=number: waiting() == number + 1)

    assert order == [*range(10)]
    assert not lock_queue._queues


@pytest.mark.usefixtures("patient")
def test_attempts_for_a_turn_do_not_grow_with_the_waiters(monkeypatch):
    cache = AsyncCache(Cache(nodes=1))
    attempts = itertools.count()
    take = locks.Holder.take
    monkeypatch.setattr(locks.Holder, "take", lambda *args: (next(attempts), take(*args))[1])

    async def take_turn():
        async with cache.lock("job", TTL):
            await asyncio.sleep(0)

    async def main():
        await asyncio.gather(*(take_turn() for _ in range(600)))

    asyncio.run(main())
    assert 600 <= next(attempts) < 2 * 600


def test_waiter_gives_up_at_its_own_timeout():
    cache = Cache(nodes=1)
    with ThreadPoolExecutor(1) as pool, cache.lock("job", TTL):
        first = pool.submit(cache.lock("job", TTL).acquire)
        wait_until(lambda: waiting() == 1)
        assert not cache.lock("job", TTL).acquire(timeout=0.01)
    assert first.result()


@pytest.mark.parametrize("blocker", ["the loop has stopped", "the loop is blocked", "the caller blocks the loop"])
def test_tasks_that_cannot_run_hold_up_no_other_waiter(monkeypatch, blocker):
    monkeypatch.setattr(lock_queue, "_OVERDUE_SECONDS", 0.05 if blocker == "the loop is blocked" else 3600)
    cache = Cache(nodes=1)
    holder = cache.lock("job", TTL)

    def take_turn():
        with cache.lock("job", TTL, timeout=3600):
            pass

    async def in_task():
        async with cache.lock("job", TTL):
            pass

    async def begin():
        tasks = asyncio.gather(*(in_task() for _ in range(3)))
        await asyncio.sleep(0)
        assert waiting() == 3
        # The lock becomes free without a release, which would wake a waiter.
        cache.delete("dcc:lock::job")

        if blocker == "the caller blocks the loop":
            take_turn()
        elif blocker == "the loop is blocked":
            thread = threading.Thread(target=take_turn, daemon=True)
            thread.start()
            wait_until(lambda: not thread.is_alive())
        return [tasks]

    assert holder.acquire()
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        (tasks,) = loop.run_until_complete(begin())
        take_turn()
        loop.run_until_complete(tasks)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_waiter_that_lives_on_in_a_forked_child_releases_what_it_takes():
    cache = Cache(nodes=1)

    async def take_turn():
        async with cache.lock("job", TTL):
            pass

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        with cache.lock("job", TTL):
            waiter = loop.create_task(take_turn())
            loop.run_until_complete(asyncio.sleep(0))
            assert waiting() == 1

            if (child := os.fork()) == 0:
                try:
                    cache.delete("dcc:lock::job")
                    loop.run_until_complete(waiter)
                    os._exit(cache.lock("job", TTL).locked())
                finally:
                    os._exit(2)
            status = os.waitpid(child, 0)[1]
        loop.run_until_complete(waiter)
    assert status == 0


def test_waiters_time_out_while_the_clock_is_frozen(monkeypatch):
    cache = AsyncCache(Cache(nodes=1))

    async def main():
        async with cache.lock("job", TTL):
            return await asyncio.gather(*(cache.lock("job", TTL).acquire(timeout=0.05) for _ in range(2)))

    now = time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now)
    assert asyncio.run(main()) == [False, False]


def test_release_in_an_outage_frees_the_lock_afterwards(connect):
    cache = connect()
    lock = cache.lock("job", TTL)
    assert lock.acquire()
    with failing(cache), pytest.raises(CacheError):
        lock.release()

    assert cache.lock("job", TTL).acquire(timeout=60)


class Interrupt(BaseException):
    pass


def interrupt_at(step, call):
    """Raise at one of the points where Python runs signal handlers. Returns its function, or None after the last."""
    steps = itertools.count()
    found = []

    def profile(frame, event, _):
        # A generator or a finalizer that is being collected would swallow the exception.
        if event in ("call", "c_return") and frame.f_code.co_name not in ("remove", "_pauses") and next(steps) == step:
            found.append(frame.f_code.co_name)
            raise Interrupt

    with contextlib.suppress(Interrupt):
        # The finalizers of a collection would add steps, so that another one is skipped.
        gc.disable()
        sys.setprofile(profile)
        try:
            call()
        finally:
            sys.setprofile(None)
            gc.enable()
    return found[0] if found else None


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("place", ["process", "server"])
@pytest.mark.parametrize("api", ["cache", "django"])
@pytest.mark.own_process
def test_interrupt_leaves_the_lock_free_unless_it_precedes_the_exit(api, place):
    location = f"interrupts-{api}" if place == "process" else servers.three()[0].url
    options = {"signing_key": "a key for these tests", "prefix": f"interrupts-{api}:", "timeout": TIMEOUT_SECONDS}
    backend = DjangoCache(location, {"OPTIONS": options})

    def use(lock):
        with lock:
            pass

    left_held = []
    with backend.cache as cache:
        # A first call has more steps than the later ones.
        use(cache.lock("first", TTL))
        use(backend.lock("first"))

        for step in itertools.count():
            lock = cache.lock(f"job{step}", TTL) if api == "cache" else backend.lock(f"job{step}")
            # An interrupt can leave a context variable set.
            if (function := contextvars.copy_context().run(interrupt_at, step, lambda lock=lock: use(lock))) is None:
                break
            assert not lock_queue._queues, function
            if lock.locked():
                left_held.append(function)

    assert step > 50
    assert left_held == ["__exit__"]
