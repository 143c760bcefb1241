"""The usual `set`, `add`, `delete` and `incr`: one call of the core, from a thread or from a task.

The backend tries these first on a cache that tracks no transactions. Each makes the call that its operation in
`_operations/entries.py` begins with. If that does not settle it, it returns the `Call` that continues.

Invariant: nothing here handles an error. `_call_runner.py` hands each to the operation.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ..._base import misses
from ..._core import (
    SerializationError,
    _CacheOps,
    _Counter,
    _EditOps,
    _EditResult,
    _GuardOps,
    _IncrementResult,
    _StatsOps,
    _Verdict,
)
from ..._operations.single_trip import had_value
from ._operations import Call, Operations

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from ... import Cache

    # Runs a native method on the event loop.
    Request = Callable[..., Awaitable[Any]]


UNTRIED: Final[Any] = object()


class Write(NamedTuple):
    """The forms of one write. They return `UNTRIED` if `operation` must run from its start."""

    blocking: Callable[..., Any]
    awaited: Callable[..., Awaitable[Any]]
    operation: Callable[..., Coroutine[Any, Any, Any]]
    # The result if the cache fails.
    fallback: Any = False


def _put(cache: Cache[Any], guards_sets: bool, key: str, value: Any, ttl: float) -> Any:
    if ttl <= 0:
        return UNTRIED
    if not guards_sets or (miss := misses.miss_of(cache, key)) is None:
        return cache.put(key, value, ttl=ttl)
    if miss.lost is not None:
        return UNTRIED

    verdicts = _GuardOps.put_after_misses(cache, [(key, value, miss.timestamp)], ttl, False)
    return _finish_guarded_put(cache, key, value, ttl, verdicts)


async def _put_async(request: Request, cache: Cache[Any], guards_sets: bool, key: str, value: Any, ttl: float) -> Any:
    if ttl <= 0:
        return UNTRIED
    if not guards_sets or (miss := misses.miss_of(cache, key)) is None:
        return await request(_CacheOps.put, cache, key, value, None, ttl, None)
    if miss.lost is not None:
        return UNTRIED

    verdicts = await request(_GuardOps.put_after_misses, cache, [(key, value, miss.timestamp)], ttl, False)
    return _finish_guarded_put(cache, key, value, ttl, verdicts)


def _finish_guarded_put(cache: Cache[Any], key: str, value: Any, ttl: float, verdicts: list[_Verdict]) -> bool | Call:
    (verdict,) = verdicts
    misses.forget_miss(cache, key)
    if verdict == _Verdict.LOST:
        _StatsOps.count(cache, key, _Counter.SETS_LOST)
        return Call(Operations.after_lost_write, (key, value, ttl))
    return verdict == _Verdict.STORED or Call(Operations.set, (key, value, ttl))


def _add(cache: Cache[Any], guards_sets: bool, key: str, value: Any, ttl: float) -> Any:
    if ttl <= 0 or (guards_sets and misses.miss_of(cache, key) is not None):
        return UNTRIED

    results = _EditOps.add(cache, [key], value, ttl, True)
    if (timestamp := _unreadable_timestamp(results)) is not None:
        return cache.compare_and_put(key, value, timestamp, ttl=ttl) and _note_added(cache, guards_sets, key)
    return _finish_add(cache, guards_sets, key, results)


async def _add_async(request: Request, cache: Cache[Any], guards_sets: bool, key: str, value: Any, ttl: float) -> Any:
    if ttl <= 0 or (guards_sets and misses.miss_of(cache, key) is not None):
        return UNTRIED

    results = await request(_EditOps.add, cache, [key], value, ttl, True)
    if (timestamp := _unreadable_timestamp(results)) is not None:
        is_added = await request(_CacheOps.compare_and_put, cache, key, value, timestamp, ttl, None)
        return is_added and _note_added(cache, guards_sets, key)
    return _finish_add(cache, guards_sets, key, results)


def _unreadable_timestamp(results: list[_EditResult] | None) -> int | None:
    """Return the timestamp of the value that an add has found, if that is unreadable and so counts as absent."""
    if results is None:
        return None
    (result,) = results
    return result.timestamp if isinstance(result.previous, SerializationError) else None


def _finish_add(cache: Cache[Any], guards_sets: bool, key: str, results: list[_EditResult] | None) -> Any:
    if results is None:
        return UNTRIED

    (result,) = results
    if not result.is_applied:
        return False if had_value(result) else UNTRIED
    return _note_added(cache, guards_sets, key)


def _note_added(cache: Cache[Any], guards_sets: bool, key: str) -> bool:
    if guards_sets:
        misses.note_lock(cache, (), key, is_shared=True)
    return True


def _delete(cache: Cache[Any], guards_sets: bool, key: str) -> bool | Call:
    releases = [misses.note_delete(cache, (), key)] if guards_sets else None
    return _finish_delete(key, releases, _EditOps.remove(cache, [key], releases, True))


async def _delete_async(request: Request, cache: Cache[Any], guards_sets: bool, key: str) -> bool | Call:
    releases = [misses.note_delete(cache, (), key)] if guards_sets else None
    return _finish_delete(key, releases, await request(_EditOps.remove, cache, [key], releases, True))


def _finish_delete(key: str, releases: list[bool] | None, results: list[_EditResult] | None) -> bool | Call:
    if results is None:
        # The server cannot decide this in one round trip.
        return Call(Operations.delete, (key, releases))

    (result,) = results
    return result.is_applied and had_value(result)


def _incr(cache: Cache[Any], guards_sets: bool, key: str, delta: int, creates: bool) -> Any:
    if type(delta) is not int or (guards_sets and misses.miss_of(cache, key) is not None):
        return UNTRIED
    return _finish_incr(key, delta, creates, _EditOps.increment(cache, key, delta, math.inf, creates, None))


async def _incr_async(
    request: Request, cache: Cache[Any], guards_sets: bool, key: str, delta: int, creates: bool
) -> Any:
    if type(delta) is not int or (guards_sets and misses.miss_of(cache, key) is not None):
        return UNTRIED
    return _finish_incr(
        key, delta, creates, await request(_EditOps.increment, cache, key, delta, math.inf, creates, None)
    )


def _finish_incr(key: str, delta: int, creates: bool, result: _IncrementResult | None) -> int | Call | None:
    return Call(Operations.incr_number, (key, delta, creates, False), None) if result is None else result.total


PUT: Final = Write(_put, _put_async, Operations.set)
ADD: Final = Write(_add, _add_async, Operations.add)
DELETE: Final = Write(_delete, _delete_async, Operations.delete)
INCR: Final = Write(_incr, _incr_async, Operations.incr_number, None)
