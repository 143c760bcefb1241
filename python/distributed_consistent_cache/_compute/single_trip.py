"""Calls that a single server, Sentinel or a Cluster decides in one round trip.

Each returns None if it does not apply: in the process, in a fleet (except for an existing counter), just after a
failover, or for a key that the caller's transaction has changed. Nothing has happened then, and the caller reads first
and writes on a condition.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

from .._core import Cache, CacheError, _Conversations
from .._subclasses import overrides
from .._transactions import writes
from .._transactions.state import has_written, is_tracking
from .._transactions.view import is_hidden, note_applied, note_swap

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from .._core import _Fill
    from .driver import Driver

# Whether the call changed the key, and the value and timestamp that it met: (None, -1) for a miss. An unreadable value
# is its SerializationError. After a successful `add`, the timestamp is the new one.
Met: TypeAlias = tuple[bool, Any, int]

# One reply holds the values of all keys.
_KEYS_MAX: Final = 1_000
# A fill takes script calls of its own, and a round trip must end well within the timeout, even on a busy server.
_PART_KEYS: Final = 500

_Item = TypeVar("_Item")


def in_parts(items: list[_Item]) -> Iterator[list[_Item]]:
    """Split a batch of fills or markers into parts of one round trip each."""
    return (items[start : start + _PART_KEYS] for start in range(0, len(items), _PART_KEYS))


def _may_swap(driver: Driver, key: str) -> bool:
    return note_swap(driver.cache, key) is None


async def incr(
    driver: Driver, key: str, by: Any, ttl: Any, quorum: Any = None, *, creates: bool
) -> tuple[int | None] | None:
    """Add to a counter. Returns the sum in a tuple, which holds None for a missing key unless `creates` is set."""
    if type(by) is not int or not _may_swap(driver, key):
        return None
    total: tuple[int | None] | None = await driver.on_server(driver.cache._increment, key, by, ttl, creates, quorum)
    if total is not None and total[0] is not None:
        note_applied(driver.cache, key)
    return total


async def add(driver: Driver, key: str, value: Any, ttl: Any, *, decodes: bool) -> Met | None:
    """Store a value if the key has none. Without `decodes`, the value that it met is given as None."""
    if not _may_swap(driver, key):
        return None
    met = await driver.on_server(driver.cache._read_and_apply, [key], "add", value, ttl, decodes)
    if met is not None and met[0][0]:
        note_applied(driver.cache, key)
    return None if met is None else met[0]


async def add_markers(driver: Driver, keys: list[str], value: str, ttl: float) -> list[Met] | None:
    """Store a value under each key that has none, outside any transaction."""
    met: list[Met] | None = await driver.on_server(driver.cache._read_and_apply, keys, "add", value, ttl, True)
    return met


async def touch(driver: Driver, key: str, ttl: Any) -> Met | None:
    """Give a value a new TTL."""
    if is_hidden(driver.cache, key):
        return None
    met = await driver.on_server(driver.cache._read_and_apply, [key], "touch", None, ttl, True)
    return None if met is None else met[0]


async def record_deletes(driver: Driver, keys: list[str], releases: list[bool]) -> None:
    """Write the delete records that guarded sets lose to, on any engine. Errors are left to the remove that follows."""
    with contextlib.suppress(CacheError, TypeError, ValueError):
        for part, kinds in zip(in_parts(keys), in_parts(releases), strict=True):
            await driver.native(driver.cache._record_deletes, part, kinds)


async def remove(
    driver: Driver, keys: Collection[str], releases: list[bool] | None = None, *, decodes: bool = True
) -> list[Met] | None:
    """Remove keys. With `releases`, it also does what `record_deletes` does."""
    cache = driver.cache
    if len(keys) > _KEYS_MAX:
        return None
    if not is_tracking(cache):
        arguments = list(keys), "remove", releases, None, decodes
        met: list[Met] | None = await driver.on_server(cache._read_and_apply, *arguments)
        return met
    if not _Conversations.are_for(cache) or cache._is_fleet or any(is_hidden(cache, key) for key in keys):
        return None
    return (await writes.remove(driver, keys, None, lambda: remove(driver, keys, releases, decodes=decodes)))[0]


def may_begin_fill(cache: Cache[Any], key: str) -> bool:
    """Return whether `get_or_begin_fill` may stand in for `get`. A subclass's own `get` must be called."""
    if type(cache) is Cache:
        return True
    return not (overrides(cache, "get") or has_written(cache) or is_hidden(cache, key))


async def get_or_begin_fill(
    driver: Driver, key: str, markers: list[str]
) -> tuple[tuple[Any, int], _Fill | None] | None:
    """Read a key from its server, and take its lease if it misses. `markers` are read into the near cache."""
    method = driver.cache._get_or_begin_fill
    found: tuple[tuple[Any, int], _Fill | None] | None = await driver.on_server(method, key, markers)
    return found
