"""A cache as `get_or_compute` and all that reads before it writes use it: the same for threads and for tasks.

a rule, as a coroutine  ->  Face  ->  OfThreads: waits where it is called      _tasks.py: suspends the task
"""

from __future__ import annotations

import contextlib
import contextvars
import threading
import time
from inspect import isawaitable
from typing import TYPE_CHECKING, Any, Literal, TypeVar, cast

from .singleflight import Seat

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from .._core import Cache
    from .driver import Stamps

_Result = TypeVar("_Result")


class _ThreadSeat(Seat):
    """Where a thread sleeps."""

    __slots__ = ("gate",)

    def __init__(self) -> None:
        super().__init__()
        self.gate = threading.Lock()
        self.gate.acquire()

    def wake(self) -> bool:
        # It may be awake.
        with contextlib.suppress(RuntimeError):
            self.gate.release()
        return True


class OfThreads:
    """A cache as threads use it: each of these coroutines is over as soon as it is begun."""

    def __init__(self, cache: Cache[Any]) -> None:
        """For this one."""
        self.cache = cache

    async def get(self, key: str, quorum: Literal["one"] | None = None) -> tuple[Any, int]:
        """See `Face`; and so all others."""
        return self.cache.get(key, read_quorum=quorum)

    async def ttl(self, key: str) -> float | None:
        return self.cache.ttl(key)

    async def put(self, key: str, value: Any, timestamp: int, ttl: float | None) -> bool:
        return self.cache.put(key, value, timestamp, ttl=ttl)

    async def put_tagged(self, key: str, value: Any, timestamp: int, ttl: float | None, tags: Stamps) -> bool:
        return self.cache._put_tagged(key, value, timestamp, ttl, tags)

    async def compare_and_put(self, key: str, value: Any, expected: int, ttl: Any, quorum: Any) -> bool:
        return self.cache.compare_and_put(key, value, expected, ttl=ttl, write_quorum=quorum)

    async def compare_and_remove(self, key: str, expected: int, quorum: Any) -> bool:
        return self.cache.compare_and_remove(key, expected, write_quorum=quorum)

    async def contains(self, key: str) -> bool:
        return key in self.cache

    async def lease_fill(self, key: str, holder: int, ms: int) -> tuple[bool, float | None]:
        return self.cache._lease_fill(key, holder, ms)

    async def call(self, factory: Callable[[], Any]) -> Any:
        value = factory()
        if isawaitable(value):
            if hasattr(value, "close"):
                value.close()
            raise TypeError(
                "the factory returned an awaitable: use AsyncCache(cache).get_or_compute; nothing was stored"
            )
        return value

    def seat(self) -> Seat:
        return _ThreadSeat()

    async def sleep(self, seat: Seat, timeout: float | None) -> bool:
        assert isinstance(seat, _ThreadSeat), "it is from here"
        return seat.gate.acquire(timeout=-1 if timeout is None else min(timeout, threading.TIMEOUT_MAX))

    async def pause(self, seconds: float) -> None:
        time.sleep(seconds)

    def beside(self, run: Callable[[], Coroutine[Any, Any, None]], ended: Callable[[], None]) -> None:
        context = contextvars.copy_context()

        def work() -> None:
            try:
                context.run(at_once, run())
            finally:
                ended()

        # A program that ends does not wait for it.
        threading.Thread(target=work, name="cache-refresh", daemon=True).start()


def at_once(coroutine: Coroutine[Any, Any, _Result]) -> _Result:
    """Return what a coroutine comes to that never sleeps."""
    try:
        coroutine.send(None)
    except StopIteration as ended:
        return cast("_Result", ended.value)
    raise AssertionError("it slept")
