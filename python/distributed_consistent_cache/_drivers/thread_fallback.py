"""Replaces `loop_driver.py` on Windows, where an event loop cannot watch the connections of a cache.

Each request is a blocking call in a thread of the loop's executor.
"""

from asyncio import to_thread
from collections.abc import Callable
from typing import Any, Self


class ThreadFallback:
    """Stands in for both `LoopDrivers` and `LoopDriver`, since there is no state per loop."""

    def current(self) -> Self:
        """Return this object, which serves every loop."""
        return self

    async def call(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a native method of the cache, without an executor."""
        return await to_thread(method, *args, **kwargs)
