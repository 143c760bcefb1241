"""A cache as tasks use it: see _face.py.

10,000 tasks miss one key  ->  one computes, the others sleep, each on a future of its own: no thread is needed
"""

from __future__ import annotations

import asyncio
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, Literal, Protocol

from .singleflight import Seat

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from .._core import Cache
    from .driver import Stamps

# An event loop alone does not keep its tasks.
_REFRESHES: set[asyncio.Task[None]] = set()


class AsyncOperations(Protocol):
    """The part of `AsyncCache` that the driver calls. `aio.py` imports this module, so it cannot be named here."""

    cache: Cache[Any]

    async def get(self, key: str, *, read_quorum: Any) -> tuple[Any, int]: ...
    async def ttl(self, key: str) -> float | None: ...
    async def contains(self, key: str) -> bool: ...
    async def put(self, key: str, value: Any, timestamp: int, *, ttl: Any) -> bool: ...
    async def compare_and_put(self, key: str, value: Any, expected: int, *, ttl: Any, write_quorum: Any) -> bool: ...
    async def compare_and_remove(self, key: str, expected: int, *, write_quorum: Any) -> bool: ...
    async def _put_tagged(self, key: str, value: Any, timestamp: int, ttl: float | None, tags: Stamps) -> bool: ...
    async def _lease_fill(self, key: str, holder: int, ms: int) -> tuple[bool, float | None]: ...


class _TaskSeat(Seat):
    """Where a task sleeps."""

    __slots__ = ("_future", "_is_woken", "_loop")

    def __init__(self) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._future: asyncio.Future[None] | None = None
        self._is_woken = False

    def wake(self) -> bool:
        self._is_woken = True
        if asyncio._get_running_loop() is self._loop:
            self._end_sleep()
            return True
        try:
            self._loop.call_soon_threadsafe(self._end_sleep)
        except RuntimeError:
            # It is closed.
            return False
        return True

    def lives(self) -> bool:
        return self._loop.is_running()

    def is_of_this_loop(self) -> bool:
        return asyncio._get_running_loop() is self._loop

    def _end_sleep(self) -> None:
        if self._future is not None and not self._future.done():
            self._future.set_result(None)

    async def sleep(self, timeout: float | None) -> bool:
        """Sleep until it is woken; False if that takes longer."""
        if not self._is_woken:
            self._future = self._loop.create_future()
            try:
                async with asyncio.timeout(timeout):
                    await self._future
            except TimeoutError:
                return False
            finally:
                self._future = None
        self._is_woken = False
        return True


class OfTasks:
    """A cache as the tasks of event loops use it."""

    def __init__(self, awaited: AsyncOperations) -> None:
        """For this one."""
        self.awaited, self.cache = awaited, awaited.cache

    async def get(self, key: str, quorum: Literal["one"] | None = None) -> tuple[Any, int]:
        """See `Face`; and so all others."""
        return await self.awaited.get(key, read_quorum=quorum)

    async def ttl(self, key: str) -> float | None:
        return await self.awaited.ttl(key)

    async def put(self, key: str, value: Any, timestamp: int, ttl: float | None) -> bool:
        return await self.awaited.put(key, value, timestamp, ttl=ttl)

    async def put_tagged(self, key: str, value: Any, timestamp: int, ttl: float | None, tags: Stamps) -> bool:
        return await self.awaited._put_tagged(key, value, timestamp, ttl, tags)

    async def compare_and_put(self, key: str, value: Any, expected: int, ttl: Any, quorum: Any) -> bool:
        return await self.awaited.compare_and_put(key, value, expected, ttl=ttl, write_quorum=quorum)

    async def compare_and_remove(self, key: str, expected: int, quorum: Any) -> bool:
        return await self.awaited.compare_and_remove(key, expected, write_quorum=quorum)

    async def contains(self, key: str) -> bool:
        return await self.awaited.contains(key)

    async def lease_fill(self, key: str, holder: int, ms: int) -> tuple[bool, float | None]:
        if asyncio._get_running_loop() is None:
            # The event loop is gone, and this task is being taken apart.
            return self.cache._lease_fill(key, holder, ms)
        return await self.awaited._lease_fill(key, holder, ms)

    async def call(self, factory: Callable[[], Any]) -> Any:
        value = factory()
        return await value if isawaitable(value) else value

    def seat(self) -> Seat:
        return _TaskSeat()

    async def sleep(self, seat: Seat, timeout: float | None) -> bool:
        assert isinstance(seat, _TaskSeat), "it is from here"
        return await seat.sleep(timeout)

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def beside(self, run: Callable[[], Coroutine[Any, Any, None]], ended: Callable[[], None]) -> None:
        task = asyncio.get_running_loop().create_task(run(), name="cache-refresh")
        _REFRESHES.add(task)

        def end(task: asyncio.Task[None]) -> None:
            _REFRESHES.discard(task)
            ended()

        task.add_done_callback(end)
