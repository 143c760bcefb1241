"""The rules of locks, for threads and tasks. `_locks/__init__.py` and `contrib/django/lock.py` have the public classes.

A lock is an entry whose value is its holder's token. On servers, taking, extending and releasing it are one conditional
write each (`src/remote/client/locks.rs`). In the process, `add` takes it, and compare-and-swap changes it.

An exception can come between any two instructions, so only the outermost function of a call sees all of them. It calls
`Holder.give_up`, which waits for nothing. That leaves the release to the invalidation journal.

On a fleet, a write whose replica fails meanwhile is repeated if at least half are left. The token makes that safe.

Invariant: no call changes an entry that has another token. A lock ignores transactions and the clears of namespaces.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
import weakref
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from .._base.counting import uncounted
from .._core import (
    CacheError,
    NoLiveNodeError,
    QuorumError,
    SerializationError,
    _CacheInfo,
    _GuardOps,
    _LockOps,
    _ServerOps,
)
from .._drivers.sync_driver import SyncDriver, run_sync
from .._operations import cas
from .._operations.cas import Entry
from .._operations.fresh import held_locks as _held_locks
from .._transactions.state import suspended
from .._transactions.view import MISS
from .queue import Turn

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from .._core import Cache, _LockHolder
    from .._drivers.driver import Driver
    from .queue import Polling

# Nodes in the process have no journal. These are the keys and tokens that the next call on their lock releases first.
_unreleased: Final[weakref.WeakKeyDictionary[Cache[Any], set[tuple[str, str]]]] = weakref.WeakKeyDictionary()


def lock_key(names: tuple[str, ...], key: str) -> str:
    """Return the key of a lock's entry. It has no generation, which two processes could disagree about."""
    return f"dcc:lock:{'/'.join(quote(name, safe='') for name in names)}:{key}"


class Holder:
    """One acquisition of a lock, from its first attempt until its release.

    is_held: another object or process has taken the lock with this token.
    """

    def __init__(self, cache: Cache[Any], key: str, token: str, polling: Polling, *, is_held: bool = False) -> None:
        self.key = key
        self.token = token
        # A `with` statement has acquired it, and acts on it until the end of its block.
        self.has_block = False
        # That block has ended or, without one, the release has returned.
        self.is_over = False
        self._cache = cache
        self._on_servers = _LockOps.holder(cache, key, token)
        self._turn = Turn(cache, key, polling)
        self._process = os.getpid()
        self._may_hold = is_held
        self._is_ending = False
        self._is_given_up = False
        # The lock's TTL lasts at least until then, by `time.monotonic`.
        self._expires_at = math.inf

    def is_inherited(self) -> bool:
        """Return whether this is a forked child's copy, which holds nothing."""
        return self._process != os.getpid()

    def may_hold(self) -> bool:
        """Return whether the lock may have been taken, and was neither released nor given up."""
        return self._may_hold and not self.is_inherited()

    async def acquire(self, driver: Driver, attempt: Callable[[], Awaitable[bool]], limit: float) -> bool:
        """Wait up to `limit` seconds for the lock. attempt: calls `take`. After any exception, call `give_up`."""
        return await self._turn.wait(driver, attempt, limit)

    async def take(self, driver: Driver, ttl: float) -> bool:
        """Try once to take the lock."""
        # A waiting greenlet lives on in a forked child, which must release what it takes there.
        self._process = os.getpid()
        self._may_hold = True
        if self._on_servers is not None:
            self._may_hold = await self._hold_for(driver, _LockOps.take, ttl)
            return self._may_hold

        _release_leftovers(driver.cache, self.key)
        try:
            with suspended():
                self._may_hold = await cas.add(driver, self.key, self.token, ttl, None, skips_unreadable=False)
        except NoLiveNodeError:
            self._may_hold = False
            raise
        return self._may_hold

    def guard_reads(self) -> None:
        """Make the caller's unanswered reads of this cache raise instead of missing, until the lock or request ends."""
        if self._on_servers is not None:
            _LockOps.guard_reads(_held_locks, self._cache, self._on_servers, self.has_block)

    async def is_owner(self, driver: Driver) -> bool:
        """Return whether the lock has this token."""
        return not self.is_inherited() and (await read(driver, self.key)).value == self.token

    async def extend(self, driver: Driver, ttl: float) -> bool:
        """Give the lock a new TTL, and return whether it still had this token."""
        if self.is_inherited():
            return False
        if self._on_servers is not None and await self._hold_for(driver, _LockOps.extend, ttl):
            return True
        return not self._is_ending and await _swap(driver, self.key, self.token, ttl)

    async def release(self, driver: Driver) -> bool:
        """Remove the lock, and return whether it still had this token. After any exception, call `give_up`."""
        if self.is_inherited():
            return False

        self._is_ending = True
        try:
            is_removed = self._on_servers is not None and await self._remove(driver, self._on_servers)
            is_removed = is_removed or await _swap(driver, self.key, self.token, None)
        except CacheError:
            self.give_up()
            raise

        self._turn.end()
        self._may_hold = False
        # The retry of an earlier call may be what has removed it.
        return is_removed or self._is_given_up

    async def _hold_for(self, driver: Driver, operation: Callable[..., bool], ttl: float) -> bool:
        """Take or extend the lock on servers."""
        began_at = time.monotonic()
        try:
            is_held = await driver.native(operation, self._on_servers, ttl)
        except QuorumError:
            if not await _may_fail_over(driver, self.key):
                raise
            is_held = await driver.native(operation, self._on_servers, ttl)

        if is_held:
            self._expires_at = began_at + ttl
        return is_held

    async def _remove(self, driver: Driver, on_servers: _LockHolder) -> bool:
        """Remove the lock from servers, if the replica that decides has the token."""
        has_expired = time.monotonic() >= self._expires_at
        try:
            return await driver.native(_LockOps.release, on_servers)
        except QuorumError:
            if not await _may_fail_over(driver, self.key):
                raise

        # The journal retries the release too. If the token is gone before its TTL has ended, that retry removed it.
        self._is_given_up |= not has_expired
        return await driver.native(_LockOps.release, on_servers)

    def give_up(self) -> None:
        """End a call whose result is unknown: leave the queue, and have the lock released if it may be held."""
        self._turn.leave()
        if not self.may_hold():
            return

        self._is_ending = True
        self._is_given_up = True
        if self._on_servers is not None:
            _LockOps.release_later(self._cache, self._on_servers)
        else:
            _unreleased.setdefault(self._cache, set()).add((self.key, self.token))
            _release_leftovers(self._cache, self.key)
        self._turn.end()
        self._may_hold = False


async def _may_fail_over(driver: Driver, key: str) -> bool:
    """Return whether a server is down, and at least half the replicas of the key are not."""
    replicas = driver.cache.replicas
    if replicas < 2 or all(server.state != "down" for server in _ServerOps.peek(driver.cache)):
        return False
    return 2 * len(await driver.in_thread(lambda: driver.cache.owners(key))) >= replicas


async def read(driver: Driver, key: str) -> Entry:
    """Return a lock's entry. Raises NoLiveNodeError if its server does not answer."""
    _release_leftovers(driver.cache, key)
    return await _read(driver, key)


async def _read(driver: Driver, key: str) -> Entry:
    entry = await _read_replicas(driver, key)
    if entry.timestamp != MISS:
        return entry

    # A read misses while its server is down, but this call raises.
    (last,) = (await driver.native(_GuardOps.last_writes, [key])).writes
    return entry if last.is_remove or last.timestamp == MISS else await _read_replicas(driver, key)


async def _read_replicas(driver: Driver, key: str) -> Entry:
    """Read past the near cache. One replica may lack an extension that is under way."""
    with suspended(), uncounted():
        found = await driver.get_many([key], "return", "all")
    value, timestamp = found.get(key, (None, MISS))
    return Entry(timestamp != MISS and not isinstance(value, SerializationError), value, timestamp)


async def _swap(driver: Driver, key: str, token: str, ttl: float | None) -> bool:
    """Extend a lock or, without a TTL, remove it, by a read and a compare-and-swap. Returns whether it had the token.

    On servers, that finds a token which the conditional write has missed. The replica that decides may have evicted it.
    Another process may have written it with a faster clock, or with a serializer that gives other bytes each time.
    """
    tried = None
    # Another thread of the holder may extend the lock between the read and the write.
    while (entry := await _read(driver, key)).value == token and entry.timestamp != tried:
        tried = entry.timestamp
        with suspended():
            if ttl is None:
                is_changed = await driver.compare_and_remove(key, tried, None)
            else:
                is_changed = await driver.compare_and_put(key, token, tried, ttl, None)
        if is_changed:
            return True

    if ttl is None and entry.timestamp == MISS and not _CacheInfo.is_on_servers(driver.cache):
        # A node that is down may have the token. This outranks it, or raises if no other node is left.
        with suspended():
            await driver.compare_and_remove(key, MISS, None)
    return False


def _release_leftovers(cache: Cache[Any], key: str) -> None:
    """Release a lock on nodes in the process for the holders that have given it up."""
    if not (leftovers := _unreleased.get(cache)):
        return

    with contextlib.suppress(CacheError):
        for token in [token for name, token in leftovers.copy() if name == key]:
            run_sync(_swap(SyncDriver(cache), key, token, None))
            leftovers.discard((key, token))
