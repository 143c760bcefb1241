"""`AsyncCache`: the methods of `Cache` as coroutines.

A call that can be answered in this process returns without suspending. A request to servers suspends the task until the
reply arrives (`_drivers/loop_driver.py`). A slow operation, such as `sync`, runs in a thread.

This file has the methods for one key. The others are in `_aio/`.
"""

from __future__ import annotations

import functools
import inspect
from typing import TYPE_CHECKING, Any, Generic, Never, ParamSpec, Self, TypeVar, overload

from ._aio.admin import _AdminMethods
from ._aio.base import _AsyncCacheBase, in_thread
from ._aio.bulk import _BulkMethods
from ._aio.computed import _ComputeMethods
from ._base import misses
from ._base.hints import hides_unknown, unexpected_keyword
from ._core import Cache, _CacheOps
from ._from_url import from_url
from ._operations import cas
from ._operations.guarded_sets import GuardedCalls
from ._transactions import hooks, view

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from types import TracebackType

    from typing_extensions import TypeVar as TypeVarWithDefault

    from ._core import (
        _Int,
        _Quorum,
        _Seconds,
    )
    from ._operations.fresh import FreshBlock
    from .namespace import AsyncNamespace

    _Value = TypeVarWithDefault("_Value", default=Any)

    class _Parts(_BulkMethods[_Value], _ComputeMethods[_Value], _AdminMethods[_Value]): ...

else:
    _Value = TypeVar("_Value")
    # See the end of this file.
    _Parts = Generic

_Default = TypeVar("_Default")
_Params = ParamSpec("_Params")


def _connecting(connect: Callable[_Params, Cache[Any]]) -> Callable[_Params, Coroutine[Any, Any, AsyncCache[Any]]]:
    @functools.wraps(connect)
    async def connecting(*args: _Params.args, **kwargs: _Params.kwargs) -> AsyncCache[Any]:
        return AsyncCache(await in_thread(connect, *args, **kwargs))

    connecting.__doc__ = f"See `Cache.{connect.__name__}`. Returns an AsyncCache."
    return connecting


class AsyncCache(_Parts[_Value]):
    """A cache for asyncio: the methods of `Cache` as coroutines.

    AsyncCache(cache) wraps a `Cache`, which can still be used directly.
    Arguments, results and errors are those of the `Cache` methods with the
    same names. Operators have these equivalents:

        key in cache    await cache.contains(key)
        len(cache)      await cache.count()
        for key in ..   async for key in ..

    Calls to in-process nodes and near-cache hits return without suspending.
    Other tasks run during requests to servers and during slow operations. A
    task may be cancelled at any await; a write that has started still
    completes.

    Any number of tasks, event loops and threads may share it. For the other
    methods of `Cache`, use `cache.cache`.

    >>> import asyncio
    >>> async def main():
    ...     async with AsyncCache(Cache(nodes=1)) as cache:
    ...         await cache.put("user:1", {"name": "Ada"}, timestamp=1)
    ...         return await cache.get("user:1")
    >>> asyncio.run(main())
    ({'name': 'Ada'}, 1)
    """

    # `__dict__` lets a test patch a method of one instance.
    __slots__ = ("__dict__", "__weakref__", "_drivers", "cache")

    cache: Cache[_Value]
    """The wrapped `Cache`."""

    connect = staticmethod(_connecting(Cache.connect))
    local = staticmethod(_connecting(Cache.local))
    from_url = staticmethod(_connecting(from_url))

    @hides_unknown
    async def set(self, key: str, value: _Value, ttl: _Seconds | None = None, **unknown: Never) -> bool:
        """See `Cache.set`."""
        if unknown:
            raise unexpected_keyword("set", unknown)
        if self.cache._guards_sets:
            return await GuardedCalls(self._driver()).set(key, value, ttl)
        return await self.put(key, value, ttl=ttl)

    @overload
    async def get_value(self, key: str, default: None = None) -> _Value | None: ...
    @overload
    async def get_value(self, key: str, default: _Default) -> _Value | _Default: ...
    async def get_value(self, key: str, default: Any = None) -> Any:
        """See `Cache.get_value`."""
        value, timestamp = await self.get(key, default)
        if self.cache._guards_sets:
            misses.note_read(self.cache, (), key, is_found=timestamp >= 0)
        return value

    def fresh(self) -> FreshBlock:
        """See `Cache.fresh`. Use it with `with` or `async with`, without `await`."""
        return self.cache.fresh()

    async def delete(self, key: str) -> bool:
        """See `Cache.delete`."""
        return await (GuardedCalls(self._driver()).delete(key) if self.cache._guards_sets else self.remove(key))

    @overload
    async def get(
        self, key: str, default: None = None, *, read_quorum: _Quorum | None = None, copy: bool | None = None
    ) -> tuple[_Value | Any, int]: ...
    @overload
    async def get(
        self, key: str, default: _Value, *, read_quorum: _Quorum | None = None, copy: bool | None = None
    ) -> tuple[_Value, int]: ...
    @overload
    async def get(
        self, key: str, default: _Default, *, read_quorum: _Quorum | None = None, copy: bool | None = None
    ) -> tuple[_Value | _Default, int]: ...
    async def get(
        self, key: str, default: Any = None, *, read_quorum: _Quorum | None = None, copy: bool | None = None
    ) -> tuple[Any, int]:
        """See `Cache.get`."""
        found = self.cache._get_here(key, default, read_quorum, copy)
        if found is not None or self._drivers is None:
            return found
        return await self._drivers.current().call(_CacheOps.get, self.cache, key, default, read_quorum)

    async def put(
        self,
        key: str,
        value: _Value,
        timestamp: _Int | None = None,
        *,
        ttl: _Seconds | None = None,
        write_quorum: _Quorum | None = None,
    ) -> bool:
        """See `Cache.put`."""
        if self._drivers is None:
            return self.cache.put(key, value, timestamp, ttl=ttl, write_quorum=write_quorum)
        return await self._request(hooks.PUT, _CacheOps.put, key, value, timestamp, ttl=ttl, write_quorum=write_quorum)

    async def remove(self, key: str, timestamp: _Int | None = None, *, write_quorum: _Quorum | None = None) -> bool:
        """See `Cache.remove`."""
        if self._drivers is None:
            return self.cache.remove(key, timestamp, write_quorum=write_quorum)
        return await self._request(hooks.REMOVE, _CacheOps.remove, key, timestamp, write_quorum=write_quorum)

    if TYPE_CHECKING:
        # Added by namespace.py, which builds on this class.
        def namespace(self, name: str) -> AsyncNamespace[_Value]:
            """See `Cache.namespace`."""

    async def compare_and_put(
        self,
        key: str,
        value: _Value,
        expected: _Int,
        *,
        ttl: _Seconds | None = None,
        write_quorum: _Quorum | None = None,
    ) -> bool:
        """See `Cache.compare_and_put`."""
        if self._drivers is None:
            return self.cache.compare_and_put(key, value, expected, ttl=ttl, write_quorum=write_quorum)
        return await self._request(
            hooks.COMPARE_AND_PUT, _CacheOps.compare_and_put, key, value, expected, ttl=ttl, write_quorum=write_quorum
        )

    async def compare_and_remove(self, key: str, expected: _Int, *, write_quorum: _Quorum | None = None) -> bool:
        """See `Cache.compare_and_remove`."""
        if self._drivers is None:
            return self.cache.compare_and_remove(key, expected, write_quorum=write_quorum)
        return await self._request(
            hooks.COMPARE_AND_REMOVE, _CacheOps.compare_and_remove, key, expected, write_quorum=write_quorum
        )

    async def add(
        self, key: str, value: _Value, ttl: _Seconds | None = None, *, write_quorum: _Quorum | None = None
    ) -> bool:
        """See `Cache.add`."""
        if self.cache._guards_sets:
            return await GuardedCalls(self._driver()).add(key, value, ttl, write_quorum)
        return await cas.add(self._driver(), key, value, ttl, write_quorum)

    async def replace(
        self, key: str, value: _Value, *, ttl: _Seconds | None = None, write_quorum: _Quorum | None = None
    ) -> bool:
        """See `Cache.replace`."""
        return await cas.replace(self._driver(), key, value, ttl, write_quorum)

    async def incr(
        self, key: str, by: _Int = 1, *, ttl: _Seconds | None = None, write_quorum: _Quorum | None = None
    ) -> int:
        """See `Cache.incr`."""
        return await cas.incr(self._driver(), key, by, ttl, write_quorum)

    async def pop(self, key: str, default: Any = None, *, write_quorum: _Quorum | None = None) -> tuple[Any, int]:
        """See `Cache.pop`."""
        return await cas.pop(self._driver(), key, default, write_quorum)

    async def get_and_touch(self, key: str, ttl: _Seconds | None, default: Any = None) -> tuple[Any, int]:
        """See `Cache.get_and_touch`."""
        found: tuple[Any, int] = await self.get(key, default)
        if found[1] >= 0:
            await self.touch(key, ttl)
        return found

    async def touch(self, key: str, ttl: _Seconds | None) -> bool:
        """See `Cache.touch`."""
        if self._drivers is None or view.is_hidden(self.cache, key):
            return self.cache.touch(key, ttl)
        return await self._drivers.current().call(_CacheOps.touch, self.cache, key, ttl)

    async def ttl(self, key: str) -> float | None:
        """See `Cache.ttl`."""
        if self._drivers is None or view.is_hidden(self.cache, key):
            return self.cache.ttl(key)
        return await self._drivers.current().call(_CacheOps.ttl, self.cache, key)

    async def contains(self, key: str) -> bool:
        """Return whether `get` would find the key. Does not affect LRU order."""
        if self._drivers is None or view.is_hidden(self.cache, key):
            return key in self.cache
        return await self._drivers.current().call(_CacheOps.contains, self.cache, key)

    async def close(self) -> None:
        """See `Cache.close`: it ends the `Cache` itself, for all who use it."""
        await in_thread(self.cache.close)
        if self._drivers is not None:
            self._drivers.detach()

    async def __aenter__(self) -> Self:
        self.cache.__enter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def __repr__(self) -> str:
        return f"<AsyncCache of {self.cache!r}>"


# The methods are copied, not inherited, so that `help` and the errors for wrong arguments show no private class.
for _part in (_AsyncCacheBase, _BulkMethods, _ComputeMethods, _AdminMethods):
    for _method in filter(inspect.isfunction, vars(_part).values()):
        _method.__qualname__ = f"AsyncCache.{_method.__name__}"
        setattr(AsyncCache, _method.__name__, _method)
