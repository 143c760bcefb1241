"""The callers of one process that wait for one lock. Used by `operations.py`, for threads, tasks and greenlets alike.

  first waiter    asks the cache  ->  sleeps until the next attempt is due, or a release in this process wakes it
  the others      sleep until they are first

A waiter in another process only polls, so it would starve while this process passes the lock on without a gap. So after
a few polling intervals without a gap, the queue leaves the lock free for one interval.

Invariant: the queue only orders attempts. The cache decides who holds the lock, so a caller may always skip the queue.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections import OrderedDict
from inspect import isbuiltin
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .._core import _CacheInfo
from .._drivers.event_loop import running_loop_or_none
from .._drivers.queues import counting

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from .._core import Cache
    from .._drivers.driver import Driver
    from .._drivers.queues import Waiter

# This process passes a lock on for at most so many polling intervals, before other processes get a chance.
_STREAK_INTERVALS: Final = 5
# A first waiter whose attempt is this much overdue loses its place: its event loop is blocked, or its thread is.
_OVERDUE_SECONDS: Final = 2.0
# How often the other waiters check whether the first is overdue. Together, they check at most 50 times a second.
_CHECK_SECONDS: Final = 0.5
_CHECK_SECONDS_PER_WAITER: Final = 0.02


class Polling(NamedTuple):
    """How a waiter asks for a lock that another process holds."""

    pauses: Callable[[], Iterator[float]]
    """Yields the seconds between its attempts."""
    interval: float
    """The longest pause, in seconds."""


class _Queue:
    """The waiters for one lock. Times are by `time.monotonic`."""

    __slots__ = ("attempts", "due_at", "releases", "streak_began_at", "waiters")

    def __init__(self) -> None:
        # In order of arrival, each with the id of its native thread.
        self.waiters: OrderedDict[Waiter, int] = OrderedDict()
        # When the first waiter is to ask.
        self.due_at = time.monotonic()
        self.attempts = 0
        self.releases = 0
        # Since when this process has passed the lock on without a gap, if it does.
        self.streak_began_at: float | None = None

    def first(self) -> Waiter | None:
        return next(iter(self.waiters), None)

    def wake_first(self) -> None:
        """Wake the first waiter that can run. One whose event loop has stopped queues again if that resumes."""
        while (first := self.first()) is not None and not (first.wake() and first.is_alive()):
            del self.waiters[first]

    def skip_stuck_waiters(self) -> None:
        """If the first waiter is stuck, drop all waiters of its thread. They queue again when they run."""
        first = self.first()
        if first is None or (first.is_alive() and time.monotonic() < self.due_at + _OVERDUE_SECONDS):
            return

        stuck_thread = self.waiters[first]
        for waiter in [waiter for waiter, thread in self.waiters.items() if thread == stuck_thread]:
            waiter.wake()
            del self.waiters[waiter]
        self.due_at = time.monotonic()
        self.wake_first()


# By the id of a cache and the key of a lock. A queue exists only while it has waiters, which keep that cache alive.
_queues: Final[dict[tuple[int, str], _Queue]] = {}


class Turn:
    """One caller's wait for a lock, and the time for which it then holds it."""

    __slots__ = ("_name", "_polling", "_streak_began_at", "_waiter", "_yields")

    def __init__(self, cache: Cache[Any], key: str, polling: Polling) -> None:
        self._name = (id(cache), key)
        self._polling = polling
        self._yields = _CacheInfo.is_on_servers(cache)
        self._waiter: Waiter | None = None
        self._streak_began_at: float | None = None

    async def wait(self, driver: Driver, attempt: Callable[[], Awaitable[bool]], limit: float) -> bool:
        """Make attempts until one succeeds, or `limit` seconds have passed. After an exception, call `leave`."""
        if limit <= 0:
            return await attempt()

        waiter = self._waiter = driver.new_waiter()
        timer = _Timer(driver, waiter, limit)
        pauses = self._polling.pauses()
        queue = self._join(waiter)
        earlier_attempts = queue.attempts

        is_taken = False
        while not is_taken and timer.remaining() > 0:
            queue = self._join(waiter)
            if not self._is_first(queue, waiter):
                await timer.sleep(_CHECK_SECONDS + _CHECK_SECONDS_PER_WAITER * len(queue.waiters))
            elif not await timer.sleep(queue.due_at - time.monotonic()):
                is_taken = await self._ask(queue, attempt, next(pauses))

        # Before a caller gives up, at least one attempt during its wait must have found the lock taken.
        if not is_taken and queue.attempts == earlier_attempts:
            is_taken = await attempt()
        self.leave()
        return is_taken

    def _join(self, waiter: Waiter) -> _Queue:
        with counting():
            queue = _queues.get(self._name) or _queues.setdefault(self._name, _Queue())
            if waiter not in queue.waiters:
                queue.waiters[waiter] = threading.get_native_id()
                # A blocking call would wait in vain for the tasks of its own event loop.
                if len(queue.waiters) > 1 and running_loop_or_none() and not waiter.is_on_running_loop():
                    queue.waiters.move_to_end(waiter, last=False)
            return queue

    def _is_first(self, queue: _Queue, waiter: Waiter) -> bool:
        with counting():
            if queue.first() is not waiter:
                queue.skip_stuck_waiters()
            return queue.first() is waiter

    async def _ask(self, queue: _Queue, attempt: Callable[[], Awaitable[bool]], pause: float) -> bool:
        releases = queue.releases
        queue.due_at = time.monotonic()
        is_taken = await attempt()

        with counting():
            now = time.monotonic()
            queue.attempts += 1
            if is_taken:
                self._streak_began_at = queue.streak_began_at or now
                # The release will wake the next waiter, which polls only in case the lock expires.
                queue.due_at = now + self._polling.interval
            elif queue.releases == releases:
                queue.due_at = now + pause
                queue.streak_began_at = None
        return is_taken

    def leave(self) -> None:
        """Leave the queue, if the caller is in it. It may be repeated after an interrupt."""
        if self._waiter is None:
            return

        with counting():
            if (queue := _queues.get(self._name)) is not None:
                queue.waiters.pop(self._waiter, None)
                self._pass_on(queue)
        self._waiter = None

    def end(self) -> None:
        """Tell the first waiter that the lock was released."""
        with counting():
            if (queue := _queues.get(self._name)) is None:
                return

            now = time.monotonic()
            interval = self._polling.interval if self._yields else 0.0
            is_too_long = now - (self._streak_began_at or now) > _STREAK_INTERVALS * interval
            queue.releases += 1
            queue.due_at = now + interval if is_too_long else now
            queue.streak_began_at = None if is_too_long else self._streak_began_at
            self._pass_on(queue)

    def _pass_on(self, queue: _Queue) -> None:
        queue.wake_first()
        if not queue.waiters:
            _queues.pop(self._name, None)


class _Timer:
    """The sleeps of one waiter, within its time limit. A test may have frozen the clock, as freezegun does."""

    __slots__ = ("_began_at", "_driver", "_limit", "_slept", "_waiter")

    def __init__(self, driver: Driver, waiter: Waiter, limit: float) -> None:
        self._driver = driver
        self._waiter = waiter
        self._limit = limit
        self._began_at = time.monotonic()
        self._slept = 0.0

    def remaining(self) -> float:
        return self._limit - max(time.monotonic() - self._began_at, self._slept)

    async def sleep(self, seconds: float) -> bool:
        """Sleep for this time at most, and return whether the waiter was woken before."""
        seconds = min(seconds, self.remaining())
        if seconds <= 0:
            return False

        if not isbuiltin(time.monotonic):
            # A test has replaced the clock, so the event loop's timers may never fire.
            seconds = min(seconds, _CHECK_SECONDS_PER_WAITER)
            await self._driver.pause(seconds)
        elif await self._driver.sleep(self._waiter, seconds):
            return True
        self._slept += seconds
        return False


if sys.platform != "win32":
    # The parent's waiters never run in a child.
    os.register_at_fork(after_in_child=_queues.clear)
