"""The methods of `AsyncCache` for many keys or all of them."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any, Literal, TypeVar, overload

from .._base import misses
from .._core import SerializationError, _CacheOps
from .._transactions import hooks, view
from .base import _AsyncCacheBase, in_thread

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterable, Mapping

    from .._core import (
        _Int,
        _Quorum,
        _Seconds,
    )

_Value = TypeVar("_Value")

# Iteration fetches keys in batches of this size, and lets other tasks run in between.
_KEY_BATCH_SIZE = 1000


class _BulkMethods(_AsyncCacheBase[_Value]):
    @overload
    async def get_many(
        self, keys: Iterable[str], *, on_error: Literal["raise", "skip"] = "raise", read_quorum: _Quorum | None = None
    ) -> dict[str, tuple[_Value, int]]: ...
    @overload
    async def get_many(
        self, keys: Iterable[str], *, on_error: Literal["return"], read_quorum: _Quorum | None = None
    ) -> dict[str, tuple[_Value | SerializationError, int]]: ...
    async def get_many(self, keys: Iterable[str], *, on_error: Any = "raise", read_quorum: Any = None) -> Any:
        """See `Cache.get_many`."""
        if self._drivers is None:
            return self.cache.get_many(keys, on_error=on_error, read_quorum=read_quorum)
        return await self._request(hooks.GET_MANY, _CacheOps.get_many, keys, on_error=on_error, read_quorum=read_quorum)

    async def put_many(
        self,
        items: Mapping[str, _Value] | Iterable[tuple[str, _Value] | tuple[str, _Value, _Int]],
        timestamp: _Int | None = None,
        *,
        ttl: _Seconds | None = None,
        write_quorum: _Quorum | None = None,
    ) -> list[str]:
        """See `Cache.put_many`."""
        if self._drivers is None:
            return self.cache.put_many(items, timestamp, ttl=ttl, write_quorum=write_quorum)
        return await self._request(
            hooks.PUT_MANY, _CacheOps.put_many, items, timestamp, ttl=ttl, write_quorum=write_quorum
        )

    async def remove_many(
        self, keys: Iterable[str], timestamp: _Int | None = None, *, write_quorum: _Quorum | None = None
    ) -> int:
        """See `Cache.remove_many`."""
        if self._drivers is None:
            return self.cache.remove_many(keys, timestamp, write_quorum=write_quorum)
        return await self._request(hooks.REMOVE_MANY, _CacheOps.remove_many, keys, timestamp, write_quorum=write_quorum)

    async def clear(self, timestamp: _Int | None = None) -> int | None:
        """See `Cache.clear`."""
        try:
            return await in_thread(self.cache.clear, timestamp)
        finally:
            # The thread has recorded it only in its copy of the context.
            view.note_deleted(self.cache, [""], are_prefixes=True)
            misses.forget_all(self.cache)

    async def count(self) -> int:
        """Return the number of live keys, as `len` of a `Cache` does."""
        return await in_thread(len, self.cache)

    async def __aiter__(self) -> AsyncGenerator[str, None]:
        """Iterate over the live keys, as a `Cache` does."""
        keys = iter(self.cache)
        while batch := await in_thread(list, islice(keys, _KEY_BATCH_SIZE)):
            for key in batch:
                yield key
