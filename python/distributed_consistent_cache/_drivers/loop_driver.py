"""Drives the server requests of an `AsyncCache` from the event loop, without a thread.

A task starts a request and sleeps. The loop watches one file descriptor that stands for all connections. Each poll
sends the queued requests, reads the replies, and wakes the tasks whose replies have arrived.

Each loop has its own connections. They close with the loop or with the cache.
"""

from __future__ import annotations

import contextlib
import math
import sys
import weakref
from asyncio import AbstractEventLoop, Future, TimerHandle, get_running_loop
from typing import TYPE_CHECKING, Any, TypeVar, cast

from .._core import Cache, _LoopExecutor, _PendingCall
from .event_loop import LOOP_DRIVERS, running_loop

if TYPE_CHECKING:
    from collections.abc import Callable

if sys.platform == "win32":
    from .thread_fallback import ThreadFallback

_Result = TypeVar("_Result")

# Each turn reports the same deadline a little differently. That must not set another timer.
_TIMER_SLACK_SECONDS = 0.002


class LoopDriver:
    """The requests of one event loop to the servers of one cache. The loop keeps it alive until it closes."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        """loop: the running event loop."""
        self.executor = _LoopExecutor()
        self.loop = weakref.ref(loop)
        # The futures of the waiting tasks, by request number.
        self._waiting: dict[int, Future[None]] = {}
        self._is_poll_scheduled = self._is_detaching = False
        # The earliest timer. It is a weak reference, because the timer refers to the loop.
        self._timer: Callable[[], TimerHandle | None] = lambda: None
        # When it fires, by the loop's clock.
        self._timer_at = math.inf
        loop.add_reader(self.executor.fileno(), self._poll)

    async def call(self, method: Callable[..., _Result], /, *args: Any, **kwargs: Any) -> _Result:
        """Call a native method of the cache that takes an executor, and wait for its result."""
        pending: Any = method(*args, **kwargs, executor=self.executor)
        while True:
            if (number := pending.number) is not None:
                try:
                    await self._reply(number)
                except BaseException:
                    self._waiting.pop(number, None)
                    self.executor.cancel(number)
                    pending.discard()
                    raise

            result: _Result | _PendingCall[Any] = pending.take()
            if not isinstance(result, _PendingCall):
                return result
            # A bulk call has finished one batch; wait for the next.
            pending = result

    def _reply(self, number: int) -> Future[None]:
        loop = self.loop()
        assert loop is not None, "the loop is running"
        if not self._is_poll_scheduled:
            # Requests that other tasks start before the poll are pipelined with this one.
            loop.call_soon(self._poll)
            # Only now: if that call raised RecursionError, no later request would schedule a poll.
            self._is_poll_scheduled = True

        self._waiting[number] = future = loop.create_future()
        return future

    def _poll(self) -> None:
        self._is_poll_scheduled = False
        turn = self.executor.turn()
        for number in turn.finished:
            future = self._waiting.pop(number, None)
            if future is not None and not future.done():
                future.set_result(None)

        loop = get_running_loop()
        timeout = turn.timeout
        # A short pause must not wait for the timer of a request's timeout.
        if timeout is not None and (deadline := loop.time() + timeout) < self._timer_at - _TIMER_SLACK_SECONDS:
            self._cancel_timer()
            self._timer = weakref.ref(loop.call_later(timeout, self._poll_on_timer))
            self._timer_at = deadline

        if self._is_detaching:
            self.detach()

    def _poll_on_timer(self) -> None:
        self._timer_at = math.inf
        self._poll()

    def _cancel_timer(self) -> None:
        self._timer_at = math.inf
        if (timer := self._timer()) is not None:
            timer.cancel()

    def detach(self) -> None:
        """Unregister from the loop as soon as no task is waiting."""
        self._is_detaching = True
        loop = self.loop()
        if not self._waiting and loop is not None:
            loop.remove_reader(self.executor.fileno())
            # A timer would keep this driver, and so its connections, until it fires.
            self._cancel_timer()


class LoopDrivers:
    """The drivers of one cache: one for each event loop that uses it."""

    def __init__(self) -> None:
        # By `id()` of the loop.
        self._by_loop: weakref.WeakValueDictionary[int, LoopDriver] = weakref.WeakValueDictionary()
        # Most processes have one loop, and this is quicker than the table.
        self._latest: Callable[[], LoopDriver | None] = lambda: None

    def current(self) -> LoopDriver:
        """Return the driver of the running loop, creating it on first use."""
        loop = running_loop()
        driver = self._latest()
        if driver is not None and driver.loop() is loop and driver.executor.is_in_this_process:
            return driver

        driver = self._by_loop.get(id(loop))
        if driver is None or driver.loop() is not loop or not driver.executor.is_in_this_process:
            driver = self._by_loop[id(loop)] = LoopDriver(loop)
        self._latest = weakref.ref(driver)
        return driver

    def detach(self) -> None:
        """Unregister from all loops."""
        for driver in list(self._by_loop.values()):
            loop = driver.loop()
            if loop is not None and driver.executor.is_in_this_process:
                # The loop may be closed.
                with contextlib.suppress(RuntimeError):
                    loop.call_soon_threadsafe(driver.detach)


def drivers_of(cache: Cache[Any]) -> LoopDrivers:
    """Return the drivers of a cache, creating the collection on first use."""
    if sys.platform == "win32":
        return cast("LoopDrivers", ThreadFallback())

    drivers: LoopDrivers | None = LOOP_DRIVERS.get(cache)
    if drivers is None:
        drivers = LOOP_DRIVERS.setdefault(cache, LoopDrivers())
        weakref.finalize(cache, drivers.detach).atexit = False
    return drivers
