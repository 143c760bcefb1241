"""Stores computed values so that they lose to every invalidation since their computation began.

The native `_Fill` guards the key itself against a put, a remove or a clear. The markers of tags and functions are read
before the factory runs and stored with the value. A namespace's generation is part of the key.

A value that was read in a database transaction is as old as that transaction. It gets that older timestamp, and is not
stored if one of its markers was cleared since. Serializing a value may read the database too, as with a lazy queryset.
So storing has two steps: `stage` serializes as part of the computation, and `store` writes.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, Final, Self

from .._core import CacheError
from .._text import quoted
from .._threads import log_raised
from .._transactions.state import Reads, suspended
from . import markers, single_trip
from .singleflight import singleflight_of

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

    from .._core import _Fill
    from .driver import Driver, TagStamps
    from .policy import Policy

_MISS: Final = -1
# An older snapshot fills nothing: by default, tombstones and unused markers expire after this long.
_SNAPSHOT_AGE_MAX_US: Final = 3600 * 1_000_000


class Fills:
    """The open fills of one call. Leaving the `async with` block ends them."""

    def __init__(self, driver: Driver, policy: Policy) -> None:
        self._driver, self._policy = driver, policy
        self._open: dict[str, _Fill] = {}
        # By key. A key is left out if one of its markers cannot be stored.
        self._stamps: dict[str, TagStamps] = {}
        self._cleared_tags: set[str] = set()
        # The TTLs of the values that are to be stored, and those of them that passed `stage`.
        self._ttls: dict[str, float | None] = {}
        self._staged: set[str] = set()
        # The keys whose fills may hold a value that `store` has not approved. Ending such a fill would write it.
        self._withheld: set[str] = set()
        # The factory and `stage` must run in the `with` block of this.
        self.reads = Reads(driver.cache)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            # A task whose event loop is gone is being finalized, and cannot await.
            if self._open and kind is not GeneratorExit:
                await self.end()
        finally:
            for fill in self._open.values():
                fill.abandon()

    async def begin(self, keys: list[str]) -> None:
        """Take the leases of these keys, and guard them."""
        if keys and self._policy.path.is_writable:
            for part in single_trip.in_parts(keys):
                self._open.update(zip(part, await self._driver.begin_fills(part), strict=True))

    def adopt(self, key: str, fill: _Fill) -> None:
        """Take over a fill that began with the read of its key."""
        self._open[key] = fill

    async def end(self, keep: Container[str] = ()) -> dict[str, bool | Exception]:
        """End all fills except those to `keep`. Returns whether each stored a value, or its error."""
        closing = {key: fill for key, fill in self._open.items() if key not in keep}
        ending = {key: fill for key, fill in closing.items() if key not in self._withheld}
        self._open = {key: fill for key, fill in self._open.items() if key in keep}
        results: list[bool | Exception] = []
        try:
            for part in single_trip.in_parts(list(ending.values())):
                results += await self._driver.end_fills(part)
        except CacheError as error:
            results += [error] * (len(ending) - len(results))
        finally:
            for fill in closing.values():
                fill.abandon()
        return dict(zip(ending, results, strict=True))

    def is_granted(self, key: str) -> bool:
        """Return whether no other process is computing the key."""
        return key not in self._open or self._open[key].is_granted

    def remaining(self, key: str) -> float | None:
        """Return what `Cache.ttl` said of the key when its fill began."""
        return self._open[key].remaining if key in self._open else _MISS

    def has_value(self, key: str) -> bool:
        """Return whether the key had a value when its fill began."""
        return self.remaining(key) != _MISS

    def timestamp(self, key: str) -> int:
        """Return the timestamp at which the key's fill began."""
        return self._open[key].timestamp if key in self._open else self._driver.cache.now()

    def is_from_snapshot(self, key: str) -> bool:
        """Return whether the key's value may lack commits from before its fill began."""
        if not (self.reads.transactions or self.reads.lag_us):
            return False
        began = self.timestamp(key)
        return self.reads.as_of(began) < began

    def _is_outdated(self, key: str, as_of: int) -> bool:
        """Return whether a tag, the function or the namespace of a value was invalidated since its snapshot."""
        began, policy = self._open[key].timestamp, self._policy
        if as_of == began:
            return False
        cleared = [policy.path.cleared, *(stamp for tag, stamp in self._stamps[key] if tag in self._cleared_tags)]
        if policy.function is not None:
            cleared.append(singleflight_of(self._driver.cache).last_scan(policy.function))
        return as_of <= max(began - _SNAPSHOT_AGE_MAX_US, *cleared)

    async def remove_older(self, key: str, timestamp: int) -> None:
        """Remove a value from before a fill. That is not an invalidation for a transaction to repeat."""
        with contextlib.suppress(CacheError), suspended():
            await self._driver.remove(key, timestamp - 1)

    async def read_markers(self) -> None:
        """Read the markers of all tags. Call this before the factory reads its source."""
        if not self._policy.tags and self._policy.tags_by_key is None:
            self._stamps = {key: [] for key in self._open}
            return
        tags_by_key = {key: [markers.stored_tag(tag) for tag in self._policy.tags_of(key)] for key in self._open}
        all_tags = dict.fromkeys(tag for tags in tags_by_key.values() for tag in tags)
        known = await markers.tag_stamps(self._driver, all_tags) if all_tags else {}
        self._cleared_tags.update(tag for tag, (is_cleared, _) in known.items() if is_cleared)
        for key, tags in tags_by_key.items():
            if all(tag in known for tag in tags):
                self._stamps[key] = [(tag, known[tag][1]) for tag in tags]

    async def stage(self, values: Mapping[str, Any]) -> None:
        """Serialize the values for `store`. Nothing is written unless that follows."""
        if not self.reads.is_dirty():
            await self._driver.serialize(lambda: self._stage(values))

    def _stage(self, values: Mapping[str, Any]) -> None:
        self._ttls = {key: ttl for key, value in values.items() if (ttl := self._policy.storage_ttl(value)) != 0}
        for key in self._ttls.keys() & self._stamps.keys():
            fill, used = self._open[key], None
            # If serializing has read older data than the factory did, it is repeated with that timestamp.
            while (as_of := self.reads.as_of(fill.timestamp)) != used and not self._is_outdated(key, as_of):
                self._withheld.add(key)
                try:
                    fill.set(self._driver.cache, values[key], as_of, self._ttls[key], self._stamps[key])
                except (CacheError, MemoryError) as error:
                    self._log(key, error)
                    if used is None:
                        self._withheld.remove(key)
                    break
                used = as_of
            if used == as_of:
                self._staged.add(key)

    async def store(self) -> tuple[set[str], list[str]]:
        """Store the staged values and end all fills. The caller must have checked that `reads` is not dirty.

        Returns the keys that were stored, and those that should have been but were not.
        """
        policy, ttls = self._policy, self._ttls
        self._withheld -= self._staged
        outdated = [
            (key, fill.timestamp) for key, fill in self._open.items() if key not in ttls and self.has_value(key)
        ]
        new = {key for key in ttls if not self.has_value(key)}
        # For each marker, the fill that takes its new TTL along, and the TTLs of its values.
        outlasting: dict[str, tuple[_Fill, set[float | None]]] = {}
        for key in self._staged:
            for marker in (*policy.path.markers, *(markers.tag_key(tag) for tag, _ in self._stamps[key])):
                outlasting.setdefault(marker, (self._open[key], set()))[1].add(ttls[key])
        for marker, (fill, all_ttls) in outlasting.items():
            with contextlib.suppress(CacheError):
                for ttl in {max((ttl for ttl in all_ttls if ttl is not None), default=None)} | (all_ttls & {None}):
                    await markers.outlast(self._driver, marker, ttl, fill)
        stored = set()
        for key, result in (await self.end()).items():
            if isinstance(result, Exception):
                self._log(key, result)
            elif result:
                stored.add(key)
                if policy.on_new is not None and key in new:
                    policy.on_new()
        for key, timestamp in outdated:
            # The new result is not to be stored, and the old one must not be served in its place.
            await self.remove_older(key, timestamp)
        return stored, [key for key in ttls if key not in stored]

    def _log(self, key: str, error: Exception) -> None:
        if singleflight_of(self._driver.cache).should_log(type(error)):
            log_raised(f"{quoted(key)} was computed but cannot be stored, so every call recomputes it", error)
