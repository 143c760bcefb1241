"""Applies a transaction's changes to its caches when it ends: repeats invalidations, then stores deferred puts.

Invariant: only keys that the transaction has invalidated are removed, and not those that it has stored since. The
exceptions are uncommitted rows, and the older value of a deferred put that the cache cannot hold, or whose commit is in
doubt.
"""

from __future__ import annotations

import contextlib
import functools
import math
import time
from typing import TYPE_CHECKING, Any, Final

from .._base import misses
from .._base.clock import ClockTime
from .._base.counting import uncounted
from .._core import (
    CacheError,
    ClosedError,
    SerializationError,
    ValueTooLargeError,
    _CacheInfo,
    _CacheOps,
    _FillOps,
    _SerializedOnce,
)
from .._drivers.sync_driver import SyncDriver, run_sync
from .._operations import generation_keys, single_trip
from .._runtime.threads import log_raised
from .._transactions import history, view
from .._transactions.changes import Applied, Changes, Clear, Put, Step
from .._transactions.history import Cutoffs, Event, GuardedPut
from .._transactions.state import Outcome, Transaction, suspended

if TYPE_CHECKING:
    from .._core import Cache
    from .._drivers.driver import Driver

# The cache rounds a TTL up to this.
_TTL_MIN_SECONDS: Final = 0.001
# In an outage every transaction fails alike, so each type of error is logged only this often.
_LOG_INTERVAL_SECONDS: Final = 10.0
_next_log_at: Final[dict[type, float]] = {}


class Ending:
    """The work that one ended transaction leaves for one cache."""

    def __init__(self, transaction: Transaction, cache: Cache[Any], changes: Changes, outcome: Outcome) -> None:
        self.cache = cache
        self._commit_timestamp = transaction.committing.get(cache)
        has_changed = transaction.has_written and outcome is not Outcome.ROLLED_BACK
        self._repeats = [step for step, if_changed in changes.repeats.values() if has_changed or not if_changed]
        self._repeats += generation_keys.steps_to_clear(list(changes.cleared_tags))
        self._clears = changes.clears if has_changed else {}

        for put in changes.puts:
            put.uncommitted.discard(changes)
            put.is_discarded |= outcome is not Outcome.COMMITTED
        ready = {put for put in changes.puts if not (put.uncommitted or put.is_discarded)}

        # Each put with whether the transaction had deleted its key before.
        self._puts: dict[Put, bool] = {}
        self._removed: list[str] = []
        self._possible_locks = changes.possible_locks
        self._stored: list[str] = []
        for key, key_changes in changes.keys.items() if has_changed else ():
            was_deleted = key_changes[0] is Applied.INVALIDATION
            if puts := [change for change in key_changes if isinstance(change, Put) and change in ready]:
                self._puts[puts[-1]] = was_deleted
            elif outcome is Outcome.PARTIAL and changes.has_discarded_put(key):
                self._removed.append(key)
            elif changes.is_final(key):
                self._stored.append(key)
            elif was_deleted:
                self._removed.append(key)
        if outcome is not Outcome.COMMITTED:
            self._removed += changes.uncommitted.difference(self._removed)

        # A timestamp after the last repeated clear, and the prefixes of all of them.
        self._cleared_at = -1
        self._cleared: list[str] = []
        # The puts that a batch has stored, or that have lost in it.
        self._published: set[Put] = set()

    def steps(self) -> list[Step]:
        """Return what is to be done, in order."""
        steps: list[Step] = [self._remove_again] if self._removed else []
        steps += self._repeats
        steps += (functools.partial(self._clear_again, prefix, clear) for prefix, clear in self._clears.items())
        if len(self._puts) > 1:
            steps += (functools.partial(self._publish_many, part) for part in single_trip.in_parts(list(self._puts)))
        steps += (functools.partial(self._publish, put, was_deleted) for put, was_deleted in self._puts.items())
        return steps

    async def run(self, driver: Driver) -> None:
        """Run the steps. Errors are logged: the caller must not take its commit for failed."""
        for step in self.steps():
            try:
                with suspended():
                    await step(driver)
            except ClosedError:
                return
            except Exception as error:  # noqa: BLE001 - logged
                if (now := time.monotonic()) >= _next_log_at.get(type(error), 0.0):
                    _next_log_at[type(error)] = now + _LOG_INTERVAL_SECONDS
                    log_raised("a transaction has ended, but one of its cache writes failed; an old value may remain")

    def note_deletes(self) -> None:
        """Record the repeats as the caller's own deletes. Call it in the caller's context, after `run`."""
        if self._removed:
            view.note_deleted(self.cache, self._removed)
            misses.forget_misses(self.cache, (), self._removed)
        if self._cleared:
            misses.forget_all(self.cache)
            view.note_deleted(self.cache, self._cleared, are_prefixes=True)

    async def _remove_again(self, driver: Driver) -> None:
        # The next holder of a lock keeps it.
        locks = self._possible_locks
        suspects = [key for key in self._removed if key in locks]
        histories = await history.lock_histories(driver, suspects) if suspects else {}
        free = {key: found.last for key, found in histories.items() if not found.may_be_held(was_added=locks[key])}
        others = [key for key in self._removed if key not in histories]
        self._removed = [*others, *free]

        records = [history.record_key(Event.DELETED, key) for key in self._removed]
        try:
            await single_trip.record_deletes(driver, self._removed, [False] * len(self._removed))
            await driver.remove_many([*records, *others])
            for key, last in list(free.items()):
                if not await history.remove_unless_held(driver, key, last, was_added=locks[key]):
                    break
                del free[key]
        finally:
            # Only a plain remove is retried for whatever its key holds, which may be a stale result.
            if free:
                await driver.remove_many(list(free))

    async def _clear_again(self, prefix: str, clear: Clear, driver: Driver) -> None:
        """Repeat a clear, and carry over what the transaction has stored since the first one."""
        keys = [key for key in self._stored if key.startswith(prefix)]
        # Clearing a namespace leaves its old entries readable, and is rarely needed. So they are read afterwards.
        kept = {} if prefix else await _read_entries(driver, keys)
        if (new_prefix := await clear(driver)) is None:
            return

        self._cleared_at = self.cache.now()
        self._cleared.append(new_prefix)
        for put in self._puts:
            if put.key.startswith(prefix):
                put.key = new_prefix + put.key.removeprefix(prefix)

        if prefix:
            kept = await _read_entries(driver, keys)
        items = [(new_prefix + key.removeprefix(prefix), value, view.MISS, ttl) for key, (value, ttl) in kept.items()]
        for part in single_trip.in_parts(items):
            results: list[bool | Exception | None] = [None] * len(part)
            if _CacheInfo.is_on_servers(driver.cache):
                results = await driver.native(_CacheOps.put_many_unless_newer, part, None)
            for item, result in zip(part, results, strict=True):
                if not isinstance(result, bool):
                    await driver.compare_and_put(*item, None)

    def _remaining_seconds(self, put: Put) -> float:
        return (put.expires_ms - _CacheInfo.ttl_clock_ms(self.cache)) / 1000

    async def _publish_many(self, puts: list[Put], driver: Driver) -> None:
        """Store the usual deferred values together. `_publish` follows for the others, and handles all errors."""
        if not _CacheInfo.is_on_servers(driver.cache):
            return

        commit_timestamp = self._commit_timestamp or self.cache.now()
        cutoffs = self._cutoffs(commit_timestamp)
        batch: dict[Put, GuardedPut] = {}
        for put in puts:
            seconds = self._remaining_seconds(put)
            if seconds > 0 and not put.has_own_timestamp and put.timestamp <= commit_timestamp:
                with contextlib.suppress(Exception):
                    value = _SerializedOnce(put.load())
                    _FillOps.serialize(self.cache, value)
                    batch[put] = GuardedPut(put.key, value, max(seconds, _TTL_MIN_SECONDS), cutoffs)
        if not batch:
            return

        await _record_commit(driver, {put.key: self._puts[put] for put in batch}, commit_timestamp)
        verdicts = await history.put_many_unless_lost(driver, list(batch.values()), None)
        self._published.update(put for put, guarded in batch.items() if isinstance(verdicts.get(guarded.key), bool))

    async def _publish(self, put: Put, was_deleted: bool, driver: Driver) -> None:
        """Store a deferred value."""
        if put in self._published:
            return

        key = put.key
        remaining_seconds = self._remaining_seconds(put)
        ttl = max(remaining_seconds, _TTL_MIN_SECONDS)
        timestamp = put.timestamp if put.has_own_timestamp else ClockTime(put.timestamp)

        try:
            value = put.load()
        except Exception:
            await driver.remove(key, None)
            raise

        try:
            if remaining_seconds > 0 and not put.has_own_timestamp:
                await self._store(driver, put, value, ttl, was_deleted=was_deleted)
            # A value that has expired replaces only what was there at the call.
            elif not await driver.put(key, value, timestamp, ttl) and was_deleted:
                await driver.remove(key, None)
        except (ValueTooLargeError, SerializationError):
            # The caller was told that the older value is replaced.
            await driver.remove(key, None)
            raise

    async def _store(self, driver: Driver, put: Put, value: Any, ttl: float, *, was_deleted: bool) -> None:
        """Store a value over any other, even one filled during the commit. Only a later delete or commit beats it."""
        key = put.key
        # A hook of the commit may have made the put after the transaction got its timestamp.
        commit_timestamp = max(self._commit_timestamp or self.cache.now(), put.timestamp)

        await _record_commit(driver, {key: was_deleted}, commit_timestamp)
        await history.put_unless_lost(
            driver,
            key,
            self._cutoffs(commit_timestamp),
            lambda expected: driver.native(_CacheOps.put_unless_newer, key, value, expected, ttl, None),
            lambda: driver.put(key, value, None, ttl),
        )

    def _cutoffs(self, commit_timestamp: int) -> Cutoffs:
        return Cutoffs(deletes_after=max(commit_timestamp, self._cleared_at), commits_after=commit_timestamp)


async def _record_commit(driver: Driver, keys: dict[str, bool], timestamp: int) -> None:
    """Record that a commit stores these keys. Each comes with whether the transaction had deleted it before."""
    deleted = [key for key, was_deleted in keys.items() if was_deleted]
    await single_trip.record_deletes(driver, deleted, [False] * len(deleted))

    records = [history.record_key(Event.COMMITTED, key) for key in keys]
    records += (history.record_key(Event.DELETED, key) for key in deleted)
    with contextlib.suppress(CacheError):
        await driver.remove_many(records, ClockTime(timestamp))


async def _read_entries(driver: Driver, keys: list[str]) -> dict[str, tuple[Any, float]]:
    """Return the value and the remaining TTL of those keys that have a value."""
    entries = {}
    with contextlib.suppress(CacheError):
        with uncounted():
            found = await driver.get_many(keys) if keys else {}
        ttls = await single_trip.ttls(driver, list(found))
        for (key, (value, _)), ttl in zip(found.items(), ttls, strict=True):
            if ttl != view.MISS:
                entries[key] = value, math.inf if ttl is None else max(ttl, _TTL_MIN_SECONDS)
    return entries


def end(transaction: Transaction, outcome: Outcome) -> list[Ending]:
    """Mark a transaction as ended. Returns the work for its caches, which the caller must run."""
    if outcome is Outcome.COMMITTED and transaction.has_failed:
        outcome = Outcome.UNKNOWN
    if transaction.may_have_rolled_back if outcome is Outcome.COMMITTED else transaction.may_have_committed:
        outcome = Outcome.PARTIAL
    transaction.is_open = False
    transaction.is_committed = outcome is Outcome.COMMITTED

    changes_by_cache = transaction.changes
    transaction.changes = {}
    endings = (Ending(transaction, cache, changes, outcome) for cache, changes in changes_by_cache.items())
    return [ending for ending in endings if ending.steps()]


def commit_so_far(transaction: Transaction) -> list[Ending]:
    """Record an implicit commit, after which the framework's transaction goes on. Returns the work, as `end` does."""
    if not transaction.has_written:
        return []

    outcome = Outcome.PARTIAL if transaction.may_have_rolled_back else Outcome.COMMITTED
    endings = [Ending(transaction, cache, changes, outcome) for cache, changes in transaction.changes.items()]
    transaction.continue_after_commit()
    return [ending for ending in endings if ending.steps()]


def run_now(endings: list[Ending]) -> None:
    """Run the result of `end` in this thread."""
    for ending in endings:
        run_sync(ending.run(SyncDriver(ending.cache)))
        ending.note_deletes()
