"""The rules of `Cache.lock`, for threads and tasks. `_locks.py` has the classes that programs use.

A lock is an entry whose value is its holder's random token. `add` takes it. A release or an extension reads the token
past the near cache, and writes only if the entry has not changed since.

Invariant: no call changes an entry that has another token. A lock ignores transactions and the clears of namespaces.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import quote

from .._core import _GuardOps
from .._transactions.state import suspended
from .._transactions.view import MISS
from . import cas
from .entries import Entries

if TYPE_CHECKING:
    from .._drivers.driver import Driver


def lock_key(names: tuple[str, ...], key: str) -> str:
    """Return the key of a lock's entry. It has no generation, which two processes could disagree about."""
    return f"dcc:lock:{'/'.join(quote(name, safe='') for name in names)}:{key}"


async def take(driver: Driver, key: str, token: str, ttl: float) -> bool:
    """Try once to take a lock."""
    with suspended():
        return await Entries(driver, guards=False).add(key, token, ttl)


async def read(driver: Driver, key: str) -> cas.Entry:
    """Return a lock's entry. Raises NoLiveNodeError if its server does not answer."""
    with suspended():
        entry = await cas.read_or_skip(driver, key)
        if entry.timestamp != MISS:
            return entry

        # A read misses while its server is down, but this call raises.
        (last,) = (await driver.native(_GuardOps.last_writes, [key])).writes
        return entry if last.is_remove or last.timestamp == MISS else await cas.read_or_skip(driver, key)


async def release(driver: Driver, key: str, token: str) -> bool:
    """Remove a lock, and return whether it still had this token."""
    return await _change(driver, key, token, None)


async def extend(driver: Driver, key: str, token: str, ttl: float) -> bool:
    """Give a lock a new TTL, and return whether it still had this token."""
    return await _change(driver, key, token, ttl)


async def _change(driver: Driver, key: str, token: str, ttl: float | None) -> bool:
    tried = None
    # Another thread of the holder may extend the lock between the read and the write.
    while (entry := await read(driver, key)).value == token and entry.timestamp != tried:
        tried = entry.timestamp
        with suspended():
            if ttl is None:
                is_changed = await driver.compare_and_remove(key, tried, None)
            else:
                is_changed = await driver.compare_and_put(key, token, tried, ttl, None)
        if is_changed:
            return True
    return False
