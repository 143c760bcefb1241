"""The operations of `_operations.py` that guarded sets change, with the same arguments and results.

The backend uses these unless `guard_sets` is False. `_operations/guarded_sets.py` has the rules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ..._base import misses
from ..._base.serialized import original
from ..._core import ValueTooLargeError, _Verdict
from ..._operations import single_trip
from ..._operations.guarded_sets import GuardedCalls
from . import _operations as operations
from ._operations import MISS, AnyCache, driver_of

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping


async def has_key(cache: AnyCache, key: str) -> bool:
    is_present = await operations.has_key(cache, key)
    misses.note_read(cache.cache, (), key, is_found=is_present)
    return is_present


async def get_many(cache: AnyCache, names: Mapping[str, str]) -> dict[str, Any]:
    found = await cache.get_many(names, on_error="skip")
    misses.note_reads(cache.cache, (), names, found)
    return {names[key]: value for key, (value, _) in found.items()}


async def put(cache: AnyCache, key: str, value: Any, ttl: float) -> bool:
    if ttl <= 0:
        return await delete(cache, key)
    if misses.miss_of(cache.cache, key) is None:
        return await operations.put(cache, key, value, ttl)

    try:
        verdicts = await GuardedCalls(driver_of(cache)).decide({key: value}, ttl)
        verdict = verdicts.get(key, _Verdict.UNGUARDED)
    except ValueTooLargeError:
        # The plain call removes the old value, and raises this again.
        verdict = _Verdict.UNGUARDED

    if verdict == _Verdict.UNGUARDED:
        misses.forget_miss(cache.cache, key)
        return await operations.put(cache, key, value, ttl)

    await _end_miss(cache, key, value, ttl, has_lost=verdict == _Verdict.LOST)
    return verdict == _Verdict.STORED


async def end_lost_put(cache: AnyCache, key: str, value: Any, ttl: float) -> bool:
    await _end_miss(cache, key, value, ttl, has_lost=True)
    return False


async def _end_miss(cache: AnyCache, key: str, value: Any, ttl: float, *, has_lost: bool) -> None:
    """Forget a miss. If a counter was not created, keep its number for the `incr` that may follow."""
    value = original(value)
    if has_lost and type(value) is int and not await operations.has_key(cache, key):
        misses.note_misses(cache.cache, (), [key], misses.LostCounter(value, ttl))
    else:
        misses.forget_miss(cache.cache, key)


async def put_many(cache: AnyCache, items: Mapping[str, Any], names: Mapping[str, str], ttl: float) -> list[str]:
    if ttl <= 0:
        await delete_many(cache, items)
        return []

    if not misses.misses_among(cache.cache, (), items):
        misses.forget_misses(cache.cache, (), items)
        return await operations.put_many(cache, items, names, ttl)

    try:
        return [names[key] for key in await GuardedCalls(driver_of(cache)).set_many(items, ttl)]
    except ValueTooLargeError:
        await delete_many(cache, items)
        raise


async def add(cache: AnyCache, key: str, value: Any, ttl: float) -> bool:
    if ttl <= 0:
        return await operations.add(cache, key, value, ttl)

    calls = GuardedCalls(driver_of(cache))
    verdicts = await calls.decide({key: value}, ttl, is_add=True)
    verdict = verdicts.get(key, _Verdict.UNGUARDED)
    if verdict == _Verdict.PRESENT:
        # An unreadable value counts as absent.
        entry = await operations.read(cache, key, None)
        if entry.timestamp != MISS and not entry.is_present:
            verdict = _Verdict.UNGUARDED

    is_added = (
        await operations.add(cache, key, value, ttl) if verdict == _Verdict.UNGUARDED else verdict == _Verdict.STORED
    )
    calls.note_add(key, value, is_added=is_added)
    await _end_miss(cache, key, value, ttl, has_lost=verdict == _Verdict.LOST)
    return is_added


async def replace(cache: AnyCache, key: str, value: Any, ttl: float) -> bool:
    if ttl <= 0:
        return await delete(cache, key)
    if is_replaced := await operations.replace(cache, key, value, ttl):
        misses.forget_miss(cache.cache, key)
    return is_replaced


async def incr(cache: AnyCache, key: str, delta: int, creates: bool) -> int | None:
    total = await operations.incr(cache, key, delta, creates)
    if total is None and (miss := misses.miss_of(cache.cache, key)) and (lost := miss.lost):
        # The caller has just created this counter, and does not expect an error.
        await operations.add(cache, key, lost.number, lost.ttl)
        total = await operations.incr(cache, key, delta, creates)

    if total is not None:
        misses.forget_miss(cache.cache, key)
    return total


async def touch(cache: AnyCache, key: str, ttl: float) -> bool:
    if ttl <= 0:
        return await delete(cache, key)
    if is_present := await operations.touch(cache, key, ttl):
        misses.forget_miss(cache.cache, key)
    return is_present


async def rename(cache: AnyCache, key: str, new_key: str) -> bool:
    if is_present := await operations.rename(cache, key, new_key):
        misses.forget_misses(cache.cache, (), [key, new_key])
        await single_trip.record_deletes(driver_of(cache), [key], [False])
    return is_present


async def delete(cache: AnyCache, key: str) -> bool:
    return bool(await delete_many(cache, [key]))


async def delete_many(cache: AnyCache, keys: Collection[str]) -> int | None:
    return await operations.delete_many(cache, keys, misses.note_deletes(cache.cache, (), keys))
