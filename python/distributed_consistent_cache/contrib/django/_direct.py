"""The usual `set`, `add`, `delete` and `incr`: one call of the core, from a thread or from a task.

The backend tries these first on a cache that tracks no transactions. Each makes the call that its operation in
`_operations.py` or `_guarded.py` begins with. If that does not settle it, it returns the `Call` that continues.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ... import _recent
from ..._core import SerializationError
from . import _guarded as guarded
from . import _operations as operations
from ._operations import Call

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ... import Cache
    from ..._compute.single_trip import Met

    # Runs a native method on the event loop.
    Request = Callable[..., Awaitable[Any]]


UNTRIED: Final[Any] = object()


class Write(NamedTuple):
    """The forms of one write. They return `UNTRIED` if `operation` must run from its start."""

    blocking: Callable[..., Any]
    awaited: Callable[..., Awaitable[Any]]
    operation: str
    # The result if the cache fails.
    fallback: Any = False


def _put(cache: Cache[Any], guards_sets: bool, key: str, value: Any, ttl: float) -> Any:
    if ttl <= 0:
        return UNTRIED
    if not guards_sets or (miss := _recent.miss_of(cache, key)) is None:
        return cache.put(key, value, ttl=ttl)
    if miss.lost is not None:
        return UNTRIED

    verdicts = cache._put_after_misses([(key, value, miss.timestamp)], ttl, False)
    return _finish_guarded_put(cache, key, value, ttl, verdicts)


async def _put_async(request: Request, cache: Cache[Any], guards_sets: bool, key: str, value: Any, ttl: float) -> Any:
    if ttl <= 0:
        return UNTRIED
    if not guards_sets or (miss := _recent.miss_of(cache, key)) is None:
        return await request(cache._run_put, key, value, None, ttl, None)
    if miss.lost is not None:
        return UNTRIED

    verdicts = await request(cache._put_after_misses, [(key, value, miss.timestamp)], ttl, False)
    return _finish_guarded_put(cache, key, value, ttl, verdicts)


def _finish_guarded_put(cache: Cache[Any], key: str, value: Any, ttl: float, verdicts: list[Any]) -> bool | Call:
    if verdicts[0] == "lost":
        cache._count(key, "sets_lost")
        return Call(guarded.end_lost_put, (key, value, ttl))

    _recent.forget_miss(cache, key)
    return verdicts[0] == "stored" or Call(operations.put, (key, value, ttl))


def _add(cache: Cache[Any], guards_sets: bool, key: str, value: Any, ttl: float) -> Any:
    if ttl <= 0 or (guards_sets and _recent.miss_of(cache, key) is not None):
        return UNTRIED

    met = cache._read_and_apply([key], "add", value, ttl, True)
    if (timestamp := _unreadable_timestamp(met)) is not None:
        return cache.compare_and_put(key, value, timestamp, ttl=ttl) and _note_added(cache, guards_sets, key)
    return _finish_add(cache, guards_sets, key, met)


async def _add_async(request: Request, cache: Cache[Any], guards_sets: bool, key: str, value: Any, ttl: float) -> Any:
    if ttl <= 0 or (guards_sets and _recent.miss_of(cache, key) is not None):
        return UNTRIED

    met = await request(cache._read_and_apply, [key], "add", value, ttl, True)
    if (timestamp := _unreadable_timestamp(met)) is not None:
        is_added = await request(cache._run_compare_and_put, key, value, timestamp, ttl, None)
        return is_added and _note_added(cache, guards_sets, key)
    return _finish_add(cache, guards_sets, key, met)


def _unreadable_timestamp(met: list[Met] | None) -> int | None:
    """Return the timestamp of the value that an add has met, if that is unreadable and so counts as absent."""
    if met is None:
        return None
    _, value, timestamp = met[0]
    return timestamp if isinstance(value, SerializationError) else None


def _finish_add(cache: Cache[Any], guards_sets: bool, key: str, met: list[Met] | None) -> Any:
    if met is None or not met[0][0]:
        return False if met is not None and operations.is_present(met[0]) else UNTRIED
    return _note_added(cache, guards_sets, key)


def _note_added(cache: Cache[Any], guards_sets: bool, key: str) -> bool:
    if guards_sets:
        _recent.note_lock(cache, (), key, is_shared=True)
    return True


def _delete(cache: Cache[Any], guards_sets: bool, key: str) -> bool | Call:
    releases = [_recent.note_delete(cache, (), key)] if guards_sets else None
    return _finish_delete(key, releases, cache._read_and_apply([key], "remove", releases, None, True))


async def _delete_async(request: Request, cache: Cache[Any], guards_sets: bool, key: str) -> bool | Call:
    releases = [_recent.note_delete(cache, (), key)] if guards_sets else None
    return _finish_delete(key, releases, await request(cache._read_and_apply, [key], "remove", releases, None, True))


def _finish_delete(key: str, releases: list[bool] | None, met: list[Met] | None) -> bool | Call:
    return Call(operations.delete, (key, releases)) if met is None else met[0][0] and operations.is_present(met[0])


def _incr(cache: Cache[Any], guards_sets: bool, key: str, delta: int, creates: bool) -> Any:
    if type(delta) is not int or (guards_sets and _recent.miss_of(cache, key) is not None):
        return UNTRIED
    return _finish_incr(key, delta, creates, cache._increment(key, delta, math.inf, creates, None))


async def _incr_async(
    request: Request, cache: Cache[Any], guards_sets: bool, key: str, delta: int, creates: bool
) -> Any:
    if type(delta) is not int or (guards_sets and _recent.miss_of(cache, key) is not None):
        return UNTRIED
    return _finish_incr(key, delta, creates, await request(cache._increment, key, delta, math.inf, creates, None))


def _finish_incr(key: str, delta: int, creates: bool, total: tuple[int | None] | None) -> int | Call | None:
    return Call(operations.incr_by_swap, (key, delta, creates), None) if total is None else total[0]


PUT: Final = Write(_put, _put_async, "put")
ADD: Final = Write(_add, _add_async, "add")
DELETE: Final = Write(_delete, _delete_async, "delete")
INCR: Final = Write(_incr, _incr_async, "incr", None)
