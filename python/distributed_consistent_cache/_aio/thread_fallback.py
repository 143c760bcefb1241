"""Replaces `loop_driver.py` on Windows, where an event loop cannot watch the connections of a cache.

Each request is a blocking `Cache` call in a thread of the loop's executor.
"""

from asyncio import to_thread
from collections.abc import Awaitable, Callable
from typing import Any, Self

from .._core import Cache


class ThreadedCalls:
    """The request methods of the native `_Conversations`, with the same arguments."""

    async def get(self, cache: Cache, key: str, default: Any, quorum: Any) -> Any:
        return await to_thread(cache.get, key, default, read_quorum=quorum)

    async def put(self, cache: Cache, key: str, value: Any, timestamp: Any, ttl: Any, quorum: Any) -> Any:
        return await to_thread(cache.put, key, value, timestamp, ttl=ttl, write_quorum=quorum)

    async def remove(self, cache: Cache, key: str, timestamp: Any, quorum: Any) -> Any:
        return await to_thread(cache.remove, key, timestamp, write_quorum=quorum)

    async def compare_and_put(self, cache: Cache, key: str, value: Any, expected: Any, ttl: Any, quorum: Any) -> Any:
        return await to_thread(cache.compare_and_put, key, value, expected, ttl=ttl, write_quorum=quorum)

    async def compare_and_remove(self, cache: Cache, key: str, expected: Any, quorum: Any) -> Any:
        return await to_thread(cache.compare_and_remove, key, expected, write_quorum=quorum)

    async def touch(self, cache: Cache, key: str, ttl: Any) -> Any:
        return await to_thread(cache.touch, key, ttl)

    async def ttl(self, cache: Cache, key: str) -> Any:
        return await to_thread(cache.ttl, key)

    async def contains(self, cache: Cache, key: str) -> Any:
        return await to_thread(cache.__contains__, key)

    async def begin_fills(self, cache: Cache, keys: Any) -> Any:
        return await to_thread(cache._begin_fills, keys)

    async def end_fills(self, cache: Cache, fills: Any) -> Any:
        return await to_thread(cache._end_fills, fills)

    async def get_many(self, cache: Cache, keys: Any, on_error: Any, quorum: Any) -> Any:
        return await to_thread(cache.get_many, keys, on_error=on_error, read_quorum=quorum)

    async def put_many(self, cache: Cache, items: Any, timestamp: Any, ttl: Any, quorum: Any) -> Any:
        return await to_thread(cache.put_many, items, timestamp, ttl=ttl, write_quorum=quorum)

    async def remove_many(self, cache: Cache, keys: Any, timestamp: Any, quorum: Any) -> Any:
        return await to_thread(cache.remove_many, keys, timestamp, write_quorum=quorum)


class ThreadFallback:
    """Stands in for both `LoopDrivers` and `LoopDriver`, since there is no state per loop."""

    native = ThreadedCalls()

    def current(self) -> Self:
        """Return this object, which serves every loop."""
        return self

    async def wait(self, answer: Awaitable[Any]) -> Any:
        """Wait for a request to finish, and return its result."""
        return await answer

    async def call(self, method: Callable[..., Any], *args: Any) -> Any:
        """Call a native method of the cache."""
        return await to_thread(method, *args)

    def detach(self) -> None:
        """Do nothing: no loop has a registration."""
