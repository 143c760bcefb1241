"""Guarded sets: a `set` or `add` after a miss loses to another context's delete since that miss, and to nothing else.

Used by the Django and Flask backends, and by a cache with `guard_sets`. `_base/misses.py` knows what the caller has
missed, and the native module decides (`src/core/store/guarded_set.rs`). A key that the caller has not missed takes the
plain call.

A lock is taken with `add` too, and must not look taken because another holder has released it. So no `add` loses
to a release. That is a delete by the process that has added the key without a miss, or by the context that has added a
token after one. Any other `add` has cached a row.
"""

from __future__ import annotations

import contextlib
import datetime
import uuid
from typing import TYPE_CHECKING, Any, Final

from .._base import misses
from .._base.clock import happened_after
from .._base.serialized import original, serialized_once
from .._base.subclasses import overrides
from .._core import NoLiveNodeError, _CacheInfo, _Counter, _FillOps, _GuardOps, _seconds, _StatsOps, _Verdict
from .._transactions import view, writes
from .._transactions.state import has_written, open_for
from . import cas, generation_keys, single_trip
from .generations import ROOT, Path, Purpose, find_path

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from .._drivers.driver import Driver

# What programs store in a lock: a constant, a token, or a time.
_TOKEN_TYPES: Final = (str, bytes, int, float, type(None), uuid.UUID, datetime.datetime)

# A larger `set_many` is left to `put_many`, which sends it in batches.
_MIXED_KEYS_MAX: Final = 256


class GuardedCalls:
    """The guarded writes of a cache, or of the namespace with these names. See `Cache` for the public methods."""

    def __init__(self, driver: Driver, names: misses.Names = ()) -> None:
        self._driver = driver
        self._cache = driver.cache
        self._names = names

    async def set(self, key: Any, value: Any, ttl: Any = None) -> bool:
        value = serialized_once(self._driver, value)
        path = await self._path_for_values(Purpose.INVALIDATE, ttl)
        verdicts = await self.decide({key: value} if isinstance(key, str) else {}, ttl, path)
        verdict = next(iter(verdicts.values()), _Verdict.UNGUARDED)

        is_stored = (
            await self._driver.put(_full_key(path, key), value, None, ttl) if verdict == _Verdict.UNGUARDED else False
        )
        misses.forget_misses(self._cache, self._names, [key])
        return is_stored or verdict == _Verdict.STORED

    async def set_many(self, items: Mapping[str, Any], ttl: Any) -> list[str]:
        path = await self._path_for_values(Purpose.INVALIDATE, ttl)
        missed = misses.misses_among(self._cache, self._names, items)
        if missed:
            items = {key: serialized_once(self._driver, value) for key, value in items.items()}

        async def put_plainly(keys: list[str]) -> list[str]:
            plain = {_full_key(path, key): items[key] for key in keys}
            rejected = await self._driver.put_many(plain, ttl) if plain else []
            return [key.removeprefix(path.prefix) for key in rejected]

        unsent = list(items)
        rejected = []
        verdicts = await self._set_mixed(items, missed, ttl, path)
        if verdicts is None:
            # These go first: they replace values, which an error of the others must not prevent.
            rejected = await put_plainly([key for key in items if key not in missed])
            unsent = list(missed)
            verdicts = await self.decide(items, ttl, path)

        rejected += await put_plainly(
            [key for key in unsent if verdicts.get(key, _Verdict.UNGUARDED) == _Verdict.UNGUARDED]
        )
        misses.forget_misses(self._cache, self._names, missed)
        return rejected + [key for key, verdict in verdicts.items() if verdict == _Verdict.LOST]

    async def _set_mixed(
        self, items: Mapping[str, Any], missed: Mapping[str, int], ttl: Any, path: Path
    ) -> dict[str, _Verdict] | None:
        """Set missed keys and others in one round trip. Returns None if nothing was sent, and they must go apart."""
        cache = self._cache
        if not 0 < len(missed) < len(items) <= _MIXED_KEYS_MAX or path.cleared > min(missed.values()):
            return None
        if (
            not _CacheInfo.is_on_servers(cache)
            or open_for(cache)
            or overrides(cache, "put")
            or overrides(cache, "put_many")
        ):
            return None

        try:
            for key in missed:
                _FillOps.encode(cache, items[key])
        except Exception:
            # That must not keep the other keys from replacing their values.
            plain = {_full_key(path, key): value for key, value in items.items() if key not in missed}
            await self._driver.put_many(plain, ttl)
            raise

        # A key that was not missed gets the timestamp of a plain put.
        now = cache.now()
        puts = [(_full_key(path, key), value, missed.get(key, now)) for key, value in items.items()]
        found = await self._driver.native(_GuardOps.put_after_misses, puts, ttl, False)

        verdicts = dict(zip(items, found, strict=True))
        for key, verdict in verdicts.items():
            if verdict == _Verdict.LOST and key in missed:
                _StatsOps.count(cache, path.prefix + key, _Counter.SETS_LOST)
            elif verdict == _Verdict.LOST:
                verdicts[key] = _Verdict.UNGUARDED
        return verdicts

    async def add(self, key: Any, value: Any, ttl: Any = None, write_quorum: Any = None) -> bool:
        value = serialized_once(self._driver, value)
        path = await self._path_for_values(Purpose.WRITE, ttl)
        items = {key: value} if isinstance(key, str) else {}
        # The native call has no argument for a quorum.
        verdicts = await self.decide(items, ttl, path, is_add=True, may_store=write_quorum is None)
        verdict = next(iter(verdicts.values()), _Verdict.UNGUARDED)

        is_added = verdict == _Verdict.STORED
        if verdict == _Verdict.UNGUARDED:
            is_added = await cas.add(self._driver, _full_key(path, key), value, ttl, write_quorum)
        self.note_add(key, value, is_added=is_added)
        return is_added

    async def delete(self, key: str) -> bool:
        return bool(await self.delete_many([key]))

    async def delete_many(self, keys: Collection[str]) -> int:
        releases = misses.note_deletes(self._cache, self._names, keys)
        path = await find_path(self._driver, self._names, Purpose.INVALIDATE) if self._names else ROOT
        full_keys = [_full_key(path, key) for key in keys]

        if not overrides(self._cache, "remove"):
            results = await single_trip.remove(self._driver, full_keys, releases, decodes=False)
            if results is not None:
                return sum(result.is_applied for result in results)

        await single_trip.record_deletes(self._driver, full_keys, releases)
        if len(full_keys) == 1:
            return await self._driver.remove(full_keys[0], None)
        return await self._driver.remove_many(full_keys)

    def note_add(self, key: str, value: Any, *, is_added: bool) -> None:
        """Record the result of the caller's `add`."""
        follows_miss = bool(misses.misses_among(self._cache, self._names, [key]))
        if is_added and (not follows_miss or isinstance(original(value), _TOKEN_TYPES)):
            misses.note_lock(self._cache, self._names, key, is_shared=not follows_miss)
        misses.forget_misses(self._cache, self._names, [key])

    async def decide(
        self, items: Mapping[str, Any], ttl: Any, path: Path = ROOT, *, is_add: bool = False, may_store: bool = True
    ) -> dict[str, _Verdict]:
        """Set or add those items that the caller has missed, and return their verdicts. Raises the errors of `put`."""
        driver = self._driver
        cache = self._cache
        if not (missed := misses.misses_among(cache, self._names, items)):
            return {}

        verdicts: dict[str, _Verdict] = {
            key: _Verdict.LOST for key, missed_at in missed.items() if happened_after(cache, path.cleared, missed_at)
        }
        undecided = {path.prefix + key: missed_at for key, missed_at in missed.items() if key not in verdicts}

        found: list[_Verdict] = []
        if not may_store or open_for(cache) or overrides(cache, "put"):
            lost = await _find_lost(driver, undecided, is_add=is_add)
            found = [_Verdict.LOST if key in lost else _Verdict.UNGUARDED for key in undecided]
        else:
            puts = [(key, items[key.removeprefix(path.prefix)], missed_at) for key, missed_at in undecided.items()]
            for part in single_trip.in_parts(puts):
                found += await driver.native(_GuardOps.put_after_misses, part, ttl, is_add)
        verdicts.update(zip([key for key in missed if key not in verdicts], found, strict=True))

        for key, verdict in verdicts.items():
            if verdict == _Verdict.LOST:
                _StatsOps.count(cache, path.prefix + key, _Counter.SETS_LOST)
            elif verdict == _Verdict.STORED and is_add:
                await writes.note_added(driver, path.prefix + key)
        return verdicts

    async def _path_for_values(self, purpose: Purpose, ttl: Any) -> Path:
        if not self._names:
            return ROOT
        path = await find_path(self._driver, self._names, purpose)
        await generation_keys.outlast(self._driver, path.generation_keys, None if ttl is None else _seconds("ttl", ttl))
        return path


def _full_key(path: Path, key: Any) -> Any:
    # Pass other types through, so that the cache reports the error.
    return path.prefix + key if isinstance(key, str) else key


async def _find_lost(driver: Driver, missed: Mapping[str, int], *, is_add: bool) -> set[str]:
    """Return the keys that have lost, for a caller that stores the others by itself, as a transaction does."""
    cache = driver.cache
    keys = list(missed)
    lost = list[str]()
    is_deferred = not is_add and has_written(cache)
    if open_for(cache) and not (is_add or is_deferred):
        # The put itself loses to every delete since the transaction began.
        keys = [key for key in keys if missed[key] < (view.deletes_after(cache, key) or 0)]

    # Without a server, the plain call reports the error.
    with contextlib.suppress(NoLiveNodeError):
        for part in single_trip.in_parts(keys):
            found = await driver.native(_GuardOps.deleted_since, part, [missed[key] for key in part], is_add)
            lost += (key for key, is_lost in zip(part, found, strict=True) if is_lost)

    if lost and is_deferred:
        # The value may be from before the delete, or from the caller's own write. So neither it nor a refill may stay.
        await single_trip.record_deletes(driver, lost, [False] * len(lost))
        await driver.remove_many(lost)
    return set(lost)
