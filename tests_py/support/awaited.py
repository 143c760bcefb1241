"""An `AsyncCache` that looks like a `Cache`, so that what is promised of the one is tested of the other.

cache.get(key)  ->  the event loop of this thread runs `await AsyncCache(cache).get(key)`
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from types import TracebackType
from typing import Any, Self

from distributed_consistent_cache import AsyncCache, Cache

METHODS = {
    *("get", "put", "remove", "touch", "ttl", "get_many", "put_many", "remove_many", "clear", "sync"),
    *("gauges", "stats", "explain", "save", "restore", "close"),
    *("get_or_compute", "add", "replace", "incr", "pop", "get_and_touch", "compare_and_put", "compare_and_remove"),
}


class Loops:
    """An event loop for each thread, until `close`."""

    def __init__(self) -> None:
        self.here = threading.local()
        self.all: list[asyncio.AbstractEventLoop] = []

    def run(self, method: Coroutine[Any, Any, Any]) -> Any:
        """What it comes to."""
        if not hasattr(self.here, "loop"):
            self.here.loop = asyncio.new_event_loop()
            self.all.append(self.here.loop)
        return self.here.loop.run_until_complete(method)

    def close(self) -> None:
        """Ends them all."""
        for loop in self.all:
            loop.run_until_complete(loop.shutdown_asyncgens())
            loop.run_until_complete(loop.shutdown_default_executor())
            loop.close()


class Awaited:
    """What a `Cache` is to its callers, and each method is awaited."""

    def __init__(self, cache: Cache[Any], loops: Loops) -> None:
        self.cache, self.awaited, self.loops = cache, AsyncCache(cache), loops

    def __getattr__(self, name: str) -> Any:
        if name not in METHODS:
            return getattr(self.cache, name)
        if asyncio._get_running_loop() is not None:
            # What a value or an iterator does in the middle of a call cannot be awaited.
            return getattr(self.cache, name)
        method: Callable[..., Coroutine[Any, Any, Any]] = getattr(self.awaited, name)
        return lambda *given, **named: self.loops.run(method(*given, **named))

    def __contains__(self, key: str) -> bool:
        return bool(self.loops.run(self.awaited.contains(key)))

    def __len__(self) -> int:
        return int(self.loops.run(self.awaited.count()))

    def __bool__(self) -> bool:
        return True

    def __iter__(self) -> Iterator[str]:
        keys = aiter(self.awaited)
        while (key := self.loops.run(anext(keys, None))) is not None:
            yield key

    def __enter__(self) -> Self:
        self.loops.run(self.awaited.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.loops.run(self.awaited.__aexit__(kind, error, traceback))
