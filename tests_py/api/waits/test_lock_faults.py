"""Stalls and interrupts at random moments leave no lock behind, and give none two holders.

For a long run, set DCC_LOCK_STALLS=200 and pass `-o faulthandler_timeout=0`.
"""

import asyncio
import collections
import contextlib
import os
import random
import signal
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import AsyncCache, Cache, CacheError, LockNotOwnedError, LockTimeoutError
from distributed_consistent_cache.contrib.django import Cache as DjangoCache
from distributed_consistent_cache.contrib.django import lock as django_lock
from support.connecting import open_cache, wait_until_live

pytestmark = pytest.mark.timing

STALLS = int(os.environ.get("DCC_LOCK_STALLS", "6"))
TTL = 3600
OPTIONS = {"signing_key": "a key for these tests", "prefix": "site:", "connect_timeout": 60}


class Site:
    """Three clients with the default timeout. A thread, a task and Django take turns at each of some locks."""

    def __init__(self, servers):
        self.servers = servers
        self.urls = [server.url for server in servers]
        self.names = [f"job{number}" for number in range(len(servers) + 1)]
        self.counts = collections.Counter()
        self.holders = collections.defaultdict(list)
        self.is_done = threading.Event()

    @contextlib.contextmanager
    def counting(self):
        try:
            yield
        except (LockNotOwnedError, django_lock.LockNotOwnedError):
            self.counts["lost"] += 1
        except (LockTimeoutError, django_lock.LockError):
            pass
        except CacheError:
            self.counts["raised"] += 1

    @contextlib.contextmanager
    def holding(self, name):
        self.holders[name].append(None)
        self.counts["turns"] += 1
        self.counts["two holders"] += len(self.holders[name]) > 1
        try:
            yield random.uniform(0, 0.2)
        finally:
            self.holders[name].pop()

    def in_thread(self, name, new_lock, extend):
        while not self.is_done.wait(random.uniform(0, 0.4)):
            with self.counting(), new_lock(name) as lock, self.holding(name) as seconds:
                time.sleep(seconds)
                if random.random() < 0.3:
                    extend(lock)

    async def in_task(self, name, cache):
        while not self.is_done.is_set():
            await asyncio.sleep(random.uniform(0, 0.4))
            with self.counting(), contextlib.suppress(TimeoutError):
                async with asyncio.timeout(random.uniform(0, 0.5)), cache.lock(name, TTL):
                    with self.holding(name) as seconds:
                        await asyncio.sleep(seconds)

    async def in_tasks(self, cache):
        await asyncio.gather(*(self.in_task(name, AsyncCache(cache)) for name in self.names))

    def stall(self, count):
        for _ in range(count):
            server = random.choice(self.servers)
            server.stop()
            try:
                time.sleep(random.uniform(0.3, 3))
            finally:
                server.resume()
            time.sleep(random.uniform(1.5, 2.5))

    def run(self, stalls):
        """Return how often each thing has happened."""
        # Django's locks get the keys of `Cache.lock`.
        backend = DjangoCache(self.urls, {"OPTIONS": OPTIONS, "KEY_FUNCTION": lambda key, *_: f"dcc:lock::{key}"})
        with (
            Cache.connect(self.urls, **OPTIONS) as first,
            Cache.connect(self.urls, **OPTIONS) as second,
            backend.cache as third,
        ):
            styles = (
                (lambda name: first.lock(name, TTL, timeout=0.2), lambda lock: lock.extend()),
                (lambda name: backend.lock(name, timeout=TTL, blocking_timeout=0.2), lambda lock: lock.reacquire()),
            )
            with ThreadPoolExecutor(2 * len(self.names) + 1) as pool:
                workers = [pool.submit(self.in_thread, name, *style) for name in self.names for style in styles]
                workers.append(pool.submit(asyncio.run, self.in_tasks(second)))
                try:
                    self.stall(stalls)
                finally:
                    self.is_done.set()
            for worker in workers:
                worker.result()
            assert all(cache.wait_for_invalidations(60) for cache in (first, second, third))

        with open_cache(self.urls, **OPTIONS) as cache:
            self.counts["left behind"] = sum(not cache.lock(name, TTL).acquire(timeout=5) for name in self.names)
        return self.counts


@pytest.mark.parametrize("count", [1, 5], ids=["server", "fleet"])
def test_stalls_leave_no_lock_behind_and_give_none_two_holders(start_server, count):
    counts = Site([start_server() for _ in range(count)]).run(STALLS)

    assert counts["turns"] > STALLS
    assert (counts["left behind"], counts["two holders"], counts["lost"]) == (0, 0, 0)


class TimeLimit(BaseException):
    pass


def interrupt(cache, rival, count):
    """Interrupt a loop of blocks so many times. Returns where each interrupt came that has left its lock held."""
    places = {}
    for number in range(count):
        lock = cache.lock(f"job{number}", TTL)
        try:
            signal.setitimer(signal.ITIMER_REAL, random.uniform(0.00001, 0.001))
            while True:
                with lock:
                    pass
        except TimeLimit as error:
            frame, line = list(traceback.walk_tb(error.__traceback__))[-2]
            places[number] = (frame.f_code.co_name, line - frame.f_code.co_firstlineno)
            # The handler raises the same object each time.
            error.__traceback__ = None

    assert cache.wait_for_invalidations(60)
    return [place for number, place in places.items() if rival.lock(f"job{number}", TTL).locked()]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("count", [1, 5], ids=["server", "fleet"])
@pytest.mark.own_process
def test_interrupts_leave_no_lock_behind_unless_they_precede_the_exit(start_server, alarm, count):
    urls = [start_server().url for _ in range(count)]
    with open_cache(urls, **OPTIONS) as cache, open_cache(urls, **OPTIONS) as rival:
        wait_until_live(cache)
        alarm(TimeLimit())

        assert set(interrupt(cache, rival, 1_000)) <= {("__exit__", 0)}
