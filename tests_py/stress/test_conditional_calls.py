"""Conditional calls of many threads on in-process nodes are exact, while nodes fail, recover, join and leave.

The cache has its default options, and fewer than R nodes are ever down. So no call may raise, and the checks allow no
exception. `src/embedded/tests/interleavings.rs` has the same races in seeded schedules.
"""

import asyncio
import inspect
import itertools
import random
import threading
from array import array
from collections.abc import Callable
from typing import Any

import pytest

from distributed_consistent_cache import AsyncCache, Cache
from support.threads import RunThreads

NODES = 5
REPLICAS = 3
# Longer than any run.
TTL = 86_400
# Every round has an increment, a swap, an add and a pop. One in so many has the other calls too.
ROUNDS_PER_OTHER_CALLS = 16
SHARED_KEYS = ("count", "swapped", "slot", "replaced")


class Changes:
    """Fails and resizes nodes. Most changes hit the node that decides a shared key."""

    def __init__(self, cache: Cache[Any]) -> None:
        self.cache = cache
        self.chance = random.Random(1)
        self.down: list[int] = []

    def make_next(self) -> None:
        if len(self.down) == REPLICAS - 1 or (self.down and self.chance.random() < 0.5):
            self.cache.recover_node(self.down.pop(self.chance.randrange(len(self.down))))

        decider = self.cache.owners(self.chance.choice(SHARED_KEYS))[0]
        if self.chance.random() < 0.7:
            self.cache.fail_node(decider, lose_memory=self.chance.random() < 0.5)
            self.down.append(decider)
        elif len(self.cache.nodes()) > NODES:
            self.cache.remove_node(decider)
        else:
            self.cache.add_node()


class Awaited:
    """Makes each call of an object through its awaited form."""

    def __init__(self, target: Any, runner: asyncio.Runner) -> None:
        self.target = target
        self.runner = runner

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            result = getattr(self.target, name)(*args, **kwargs)
            if inspect.isawaitable(result):
                return self.runner.get_loop().run_until_complete(_awaiting(result))
            return Awaited(result, self.runner)

        return call


async def _awaiting(result: Any) -> Any:
    return await result


class Reports:
    """What the calls on shared keys have reported as done."""

    def __init__(self) -> None:
        self.sums = array("q")
        self.swapped = array("q")
        self.added = array("q")
        self.taken = array("q")
        self.lock_holders: list[int] = []


def call_shared_keys(cache: Any, number: int, reports: Reports) -> None:
    reports.sums.append(cache.incr("count"))

    value, timestamp = cache.get("swapped")
    if cache.compare_and_put("swapped", value + 1, timestamp):
        reports.swapped.append(value + 1)

    if cache.add("slot", number):
        reports.added.append(number)
    if (popped := cache.pop("slot")[0]) is not None:
        reports.taken.append(popped)


def make_other_calls(cache: Any, number: int, reports: Reports) -> None:
    assert cache.touch("count", TTL)
    assert cache.ttl("count") is not None, "an increment has undone the touch"
    assert cache.replace("replaced", number)

    if cache.compare_and_put("slot", -number - 1, -1):
        reports.added.append(-number - 1)
    value, timestamp = cache.get("slot", read_quorum="all")
    if value is not None and cache.compare_and_remove("slot", timestamp):
        reports.taken.append(value)

    lock = cache.lock("lock", TTL)
    if lock.acquire(blocking=False):
        reports.lock_holders.append(number)
        lock.extend()
        assert lock.owned()
        assert reports.lock_holders == [number]
        reports.lock_holders.remove(number)
        lock.release()

    call_own_key(cache, f"own:{number}")


def call_own_key(cache: Any, key: str) -> None:
    """No other thread uses the key, so each call has one right result."""
    assert not cache.replace(key, 0)
    assert cache.add(key, 1)
    assert not cache.add(key, 2)
    assert cache.incr(key, -3) == -2

    value, timestamp = cache.get_and_touch(key, TTL)
    assert value == -2
    assert cache.compare_and_put(key, 0.5, timestamp)
    assert not cache.compare_and_put(key, 3, timestamp)
    assert not cache.compare_and_remove(key, timestamp)

    assert cache.pop(key)[0] == 0.5
    assert not cache.touch(key, TTL)
    assert cache.get_many([key], read_quorum="all") == {}


def run_and_check(run_threads: RunThreads, threads: int, changes: int, rounds_per_change: int) -> None:
    rounds = changes * rounds_per_change
    numbers = itertools.count()
    is_made = [threading.Event() for _ in range(changes)]
    reports = Reports()

    def run_rounds(caller: Any) -> None:
        while (number := next(numbers)) < rounds:
            # A change begins with its first round, and the other threads go on meanwhile.
            change, position = divmod(number, rounds_per_change)
            if change:
                is_made[change - 1].wait()
            if position == 0:
                membership.make_next()
                is_made[change].set()

            call_shared_keys(caller, number, reports)
            if number % ROUNDS_PER_OTHER_CALLS == 0:
                make_other_calls(caller, number, reports)

    def work(thread: int) -> None:
        try:
            if thread < 2:
                with asyncio.Runner() as runner:
                    run_rounds(Awaited(AsyncCache(cache), runner))
            else:
                run_rounds(cache)
        except BaseException:
            # End the other threads too.
            nonlocal rounds
            rounds = 0
            for event in is_made:
                event.set()
            raise

    with Cache[Any](NODES, REPLICAS) as cache:
        cache.put_many({"swapped": 0, "replaced": 0})
        membership = Changes(cache)
        run_threads(threads, work, seconds=3_600)

        assert sorted(reports.sums) == list(range(1, rounds + 1))
        assert cache.get_value("count") == rounds
        assert sorted(reports.swapped) == list(range(1, len(reports.swapped) + 1))
        assert cache.get_value("swapped") == len(reports.swapped)

        left = [cache.get_value("slot")] if "slot" in cache else []
        assert sorted([*reports.taken, *left]) == sorted(reports.added)
        assert not cache.lock("lock", TTL).locked()


def test_conditional_calls_are_exact_through_failures_and_resizes(run_threads: RunThreads) -> None:
    run_and_check(run_threads, threads=8, changes=100, rounds_per_change=100)


@pytest.mark.slow
@pytest.mark.parametrize("threads", [8, 50, 250, 1_000])
def test_ten_million_conditional_calls_are_exact_through_a_thousand_changes(
    run_threads: RunThreads, threads: int
) -> None:
    run_and_check(run_threads, threads, changes=250, rounds_per_change=2_500)
