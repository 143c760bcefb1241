"""The cache operations behind the backend's methods, with Django's and django-redis's semantics.

Each is written once, as a coroutine. It runs on an `AsyncCache`, or without suspending on a `Blocking` cache. Keys are
full keys, and a TTL of 0 or less means that the value expires at once. A value may be a `_SerializedOnce`.

Invariant: a value that cannot be verified or unpickled counts as absent.
"""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, TypeAlias

from ... import AsyncCache
from ..._core import SerializationError, ValueTooLargeError, _EditResult, _SerializedOnce
from ..._drivers.async_driver import AsyncDriver
from ..._drivers.sync_driver import SyncDriver
from ..._operations import single_trip
from ..._operations.cas import _retry_on_conflict
from ..._transactions import view, writes
from ..._transactions.state import suspended

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping

    from ... import Cache
    from ..._drivers.driver import Driver

# The timestamp and the TTL of a key without a value.
MISS: Final = -1
# The cache rounds a TTL up to this.
_TTL_MIN_SECONDS: Final = 0.001


class Blocking:
    """A `Cache` with the interface of an `AsyncCache`. Its coroutines block instead of suspending."""

    def __init__(self, cache: Cache[Any]) -> None:
        self.cache = cache
        self.driver = SyncDriver(cache)

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        cache = self.cache

        async def call(*args: Any, **kwargs: Any) -> Any:
            return getattr(cache, name)(*args, **kwargs)

        setattr(self, name, call)
        return call


AnyCache: TypeAlias = "AsyncCache[Any] | Blocking"


class Call(NamedTuple):
    """An operation, its arguments after the cache, and the result if the cache fails."""

    operation: Callable[..., Coroutine[Any, Any, Any]]
    args: tuple[Any, ...]
    fallback: Any = False


class Entry(NamedTuple):
    """What a read found. An unreadable entry is not present, but has a timestamp."""

    is_present: bool
    value: Any
    timestamp: int


async def read(cache: AnyCache, key: str, quorum: Literal["one"] | None = "one") -> Entry:
    """Read a key. A quorum bypasses and refreshes the near cache, so that no decision rests on a stale entry."""
    found = await cache.get_many([key], on_error="return", read_quorum=quorum)
    value, timestamp = found.get(key, (None, MISS))
    return Entry(timestamp != MISS and not isinstance(value, SerializationError), value, timestamp)


def driver_of(cache: AnyCache) -> Driver:
    return AsyncDriver(cache) if isinstance(cache, AsyncCache) else cache.driver


def is_present(result: _EditResult) -> bool:
    return result.timestamp != MISS and not isinstance(result.previous, SerializationError)


async def present(cache: AnyCache, keys: Collection[str]) -> list[str]:
    return list(await cache.get_many(keys, on_error="skip"))


async def get_many(cache: AnyCache, names: Mapping[str, str]) -> dict[str, Any]:
    """Return the values that are present. `names` maps each full key to its key in the result."""
    found = await cache.get_many(names, on_error="skip")
    return {names[key]: value for key, (value, _) in found.items()}


async def has_key(cache: AnyCache, key: str) -> bool:
    return (await read(cache, key, None)).is_present


async def remaining_ms(cache: AnyCache, key: str) -> int | None:
    """Return the remaining TTL: None without an expiry, and 0 for an absent key."""
    seconds = await cache.ttl(key) if (await read(cache, key)).is_present else 0
    return None if seconds is None else max(0, round(seconds * 1000))


async def remaining_seconds(cache: AnyCache, key: str) -> int | None:
    """Like `remaining_ms`, rounded to the nearest second as Redis does."""
    ms = await remaining_ms(cache, key)
    return None if ms is None else (ms + 500) // 1000


async def put(cache: AnyCache, key: str, value: Any, ttl: float) -> bool:
    if ttl <= 0:
        return await cache.remove(key)
    try:
        return await cache.put(key, value, ttl=ttl)
    except ValueTooLargeError:
        # The old value must not outlive the attempt to replace it.
        await cache.remove(key)
        raise


async def put_many(cache: AnyCache, items: Mapping[str, Any], names: Mapping[str, str], ttl: float) -> list[str]:
    """Return the names of the keys that were not stored."""
    if ttl <= 0:
        await cache.remove_many(items)
        return []

    try:
        return [names[key] for key in await cache.put_many(items, ttl=ttl)]
    except ValueTooLargeError:
        await cache.remove_many(items)
        raise


async def add(cache: AnyCache, key: str, value: Any, ttl: float) -> bool:
    if (is_added := await _add(cache, key, value, ttl)) and ttl > 0:
        await writes.note_added(driver_of(cache), key)
    return is_added


async def get_or_add(cache: AnyCache, key: str, value: Any, ttl: float) -> Any:
    """Return a key's value, after adding this one if it had none."""
    if (entry := await read(cache, key, None)).is_present:
        return entry.value
    if await add(cache, key, _SerializedOnce(value), ttl):
        return value

    entry = await read(cache, key)
    return entry.value if entry.is_present else value


async def _add(cache: AnyCache, key: str, value: Any, ttl: float) -> bool:
    if ttl > 0:
        result = await single_trip.add(driver_of(cache), key, value, ttl, decodes=True)
        if result is not None and (result.is_applied or is_present(result)):
            return result.is_applied
        if result is None and await cache.compare_and_put(key, value, MISS, ttl=ttl):
            return True

    entry = await read(cache, key)
    if entry.is_present:
        return False
    return ttl <= 0 or await cache.compare_and_put(key, value, entry.timestamp, ttl=ttl)


async def replace(cache: AnyCache, key: str, value: Any, ttl: float) -> bool:
    if ttl <= 0:
        return await delete(cache, key)

    async def attempt() -> bool | None:
        entry = await read(cache, key)
        if not entry.is_present:
            return False

        # None asks for another attempt.
        return await cache.compare_and_put(key, value, entry.timestamp, ttl=ttl) or None

    return await _retry_on_conflict(driver_of(cache), key, attempt)


async def incr(cache: AnyCache, key: str, delta: int, creates: bool) -> int | None:
    """Return the sum, or None for an absent key unless `creates` is set. The key keeps its remaining TTL."""
    if (counted := await single_trip.incr(driver_of(cache), key, delta, math.inf, creates=creates)) is not None:
        return counted.total
    return await incr_by_swap(cache, key, delta, creates)


async def incr_by_swap(cache: AnyCache, key: str, delta: int, creates: bool) -> int | None:
    """`incr` for a number that no server can add to."""

    async def attempt() -> tuple[int | None] | None:
        entry = await read(cache, key)
        if entry.is_present:
            total = entry.value + delta
            ttl = await cache.ttl(key)
        elif creates:
            total = delta
            ttl = None
        else:
            return (None,)

        if ttl == MISS:
            # It has expired since the read.
            return None

        ttl = math.inf if ttl is None else max(ttl, _TTL_MIN_SECONDS)
        return (total,) if await cache.compare_and_put(key, total, entry.timestamp, ttl=ttl) else None

    return (await _retry_on_conflict(driver_of(cache), key, attempt))[0]


async def touch(cache: AnyCache, key: str, ttl: float) -> bool:
    if ttl <= 0:
        return await delete(cache, key)
    if (result := await single_trip.touch(driver_of(cache), key, ttl)) is not None:
        return result.is_applied and is_present(result)
    return (await read(cache, key)).is_present and await cache.touch(key, ttl)


async def persist(cache: AnyCache, key: str) -> bool:
    """Remove the TTL. Returns whether there was one."""
    return bool(await remaining_ms(cache, key)) and await cache.touch(key, math.inf)


async def rename(cache: AnyCache, key: str, new_key: str) -> bool:
    """Move a value and its TTL to another key, not atomically. Returns whether it was present."""
    entry = await read(cache, key)
    ttl = await cache.ttl(key)

    if entry.is_present and new_key != key:
        # The remove acts at once. So must the put, or a rollback would lose the value.
        is_deferred = view.is_hidden(cache.cache, key)
        with contextlib.nullcontext() if is_deferred else suspended():
            await put(cache, new_key, entry.value, math.inf if ttl is None else ttl)
        if not is_deferred:
            view.note_applied(cache.cache, new_key)
        await cache.remove(key)
    return entry.is_present


async def delete(cache: AnyCache, key: str, releases: list[bool] | None = None) -> bool:
    return bool(await delete_many(cache, [key], releases))


async def delete_many(cache: AnyCache, keys: Collection[str], releases: list[bool] | None = None) -> int | None:
    """Remove keys, and return how many were present. Unreadable values go too, since another process may read them.

    releases: for guarded sets, whether each delete releases a lock.
    """
    if not keys:
        return None
    if (results := await single_trip.remove(driver_of(cache), keys, releases)) is not None:
        return sum(result.is_applied and is_present(result) for result in results)

    try:
        found = await cache.get_many(keys, on_error="return")
    finally:
        # A failed read must not cancel an invalidation.
        if releases is not None:
            await single_trip.record_deletes(driver_of(cache), list(keys), releases)
        removed = await cache.remove_many(keys)

    unreadable = sum(isinstance(value, SerializationError) for value, _ in found.values())
    return max(0, removed - unreadable)


async def clear(cache: AnyCache) -> int | None:
    return await cache.clear()
