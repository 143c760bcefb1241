"""Calls that a single server, Sentinel or a Cluster decides in one round trip.

A fleet has only the remove of one key, which takes more round trips there.

Each returns None if it does not apply: in the process, just after a failover, or for a key that the caller's
transaction has changed. Nothing has happened then, and the caller reads first and writes on a condition.
"""

from __future__ import annotations

import contextlib
from itertools import takewhile
from typing import TYPE_CHECKING, Any, Final, TypeVar

from .._base.subclasses import overrides, overrides_removes
from .._core import Cache, CacheError, SerializationError, _CacheInfo, _CacheOps, _EditOps, _EditResult, _GuardOps
from .._transactions import writes
from .._transactions.state import has_written, is_tracking
from .._transactions.view import MISS, is_hidden, is_key

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from .._drivers.driver import Driver

# One reply holds the values of all keys.
_KEYS_MAX: Final = 1_000
# A fill takes script calls of its own, and a round trip must end well within the timeout, even on a busy server.
_PART_KEYS: Final = 500

_Item = TypeVar("_Item")


def in_parts(items: list[_Item]) -> Iterator[list[_Item]]:
    """Split a batch of fills or generation keys into parts of one round trip each."""
    return (items[start : start + _PART_KEYS] for start in range(0, len(items), _PART_KEYS))


def had_value(result: _EditResult) -> bool:
    """Return whether the key had a value. If that was decoded, it must be readable."""
    return result.timestamp != MISS and not isinstance(result.previous, SerializationError)


async def touch(driver: Driver, key: str, ttl: Any) -> _EditResult | None:
    """Give a value a new TTL."""
    if is_hidden(driver.cache, key):
        return None

    results = await driver.on_server(_EditOps.touch, [key], ttl)
    return None if results is None else results[0]


async def ttls(driver: Driver, keys: list[str]) -> list[float | None]:
    """Return the TTLs of keys that were just read, on any engine."""
    cache = driver.cache
    is_batch = len(keys) > 1 and _CacheInfo.is_on_servers(cache)
    if not is_batch or overrides(driver.target, "ttl") or any(is_hidden(cache, key) for key in keys):
        return [await driver.ttl(key) for key in keys]
    return [ttl for part in in_parts(keys) for ttl in await driver.native(_CacheOps.ttls, part)]


async def record_deletes(driver: Driver, keys: list[str], releases: list[bool]) -> None:
    """Write the delete records that guarded sets lose to, on any engine. Errors are left to the remove that follows."""
    with contextlib.suppress(CacheError):
        for part, kinds in zip(in_parts(keys), in_parts(releases), strict=True):
            try:
                await driver.native(_GuardOps.record_deletes, part, kinds)
            except (TypeError, ValueError):
                # The remove stops at the first invalid key.
                valid = list(takewhile(is_key, part))
                await driver.native(_GuardOps.record_deletes, valid, kinds[: len(valid)])
                return


async def remove(
    driver: Driver, keys: Collection[str], releases: list[bool] | None = None, *, decodes: bool = True
) -> list[_EditResult] | None:
    """Remove keys. With `releases`, it also does what `record_deletes` does."""
    cache = driver.cache
    if len(keys) > _KEYS_MAX:
        return None
    if not is_tracking(cache):
        return await driver.on_server(_EditOps.remove, list(keys), releases, decodes)
    if not _CacheInfo.is_on_servers(cache) or _CacheInfo.is_fleet(cache) or any(is_hidden(cache, key) for key in keys):
        return None

    results, _ = await writes.remove(driver, keys, None, lambda: remove(driver, keys, releases, decodes=decodes))
    return results


async def remove_results(driver: Driver, keys: list[str]) -> bool:
    """Remove memoized results on any engine, and return whether there was one. Their tombstones are short-lived."""
    is_overridden = overrides_removes(driver.target)
    if not is_overridden and (results := await remove(driver, keys, decodes=False)) is not None:
        return any(result.is_applied for result in results)
    return await driver.remove(keys[0], None) if len(keys) == 1 else await driver.remove_many(keys) > 0


def may_begin_fill(cache: Cache[Any], key: str) -> bool:
    """Return whether `get_or_begin_fill` may stand in for `get`. A subclass's own `get` must be called."""
    if type(cache) is Cache:
        return True
    return not (overrides(cache, "get") or has_written(cache) or is_hidden(cache, key))
