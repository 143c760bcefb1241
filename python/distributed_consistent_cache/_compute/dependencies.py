"""Dependencies between results: what invalidates an inner result invalidates every result that has used it.

A value stores *stamps*, the timestamps of its markers (markers.py). A computation collects those of each inner result
as one flat list, and adds stamps for the inner key and its namespaces. Drupal's cache tags are passed upwards in this
way. The marker of a key outlives its value, so an inner result that expires leaves the outer one alone.

  the inner call misses   its key's marker is read before the computation begins, like that of a tag
  the inner call hits     the marker is read afterwards, and then the server confirms that the value is still current

Invariant: a computation that may have used an invalidated result is *spoiled*: it returns its value and stores nothing.
"""

from __future__ import annotations

import contextlib
import logging
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from .._context import context_variable
from .._core import CacheError, _Conversations, _Miss
from .._text import quoted
from . import markers, single_trip
from .singleflight import singleflight_of

if TYPE_CHECKING:
    import contextvars
    from collections.abc import Iterable, Mapping

    from .._core import Cache
    from .driver import Driver
    from .generations import Path

_LOG: Final = logging.getLogger("distributed_consistent_cache")

# The timestamp of each marker, by its key. The markers of an inner result follow that of its key, as `explain` expects.
Stamps: TypeAlias = dict[str, int]
# The key, the timestamp and the stamps of an inner result that was found.
_Hit: TypeAlias = tuple[str, int, list[tuple[str, int]]]

# The most stamps that a result inherits. Each takes about 50 bytes, and a marker on a server.
STAMPS_MAX: Final = 2_500
# In a recursion every level stores the stamps of all levels below it, so the total is quadratic in this bound.
_RECURSIVE_STAMPS_MAX: Final = 128
# From this depth of nesting on, the bound is lower still, so that the time of a recursion stays linear in its depth.
_DEEP: Final = 64
_DEEP_STAMPS_MAX: Final = 48
# Each result of a batch stores the stamps of the whole batch. This bounds their sum.
_BATCH_STAMPS_MAX: Final = 40_000

# Hits are confirmed in one batch when the computation ends. One that expires sooner than this might be gone by then.
_DEFERRED_TTL_SECONDS_MIN: Final = 10.0

_current: Final[contextvars.ContextVar[Dependencies | _Miss | None]] = context_variable(
    "dcc_dependencies", default=None
)


class TooManyDependencies(Warning):
    """Identifies the warning about a result that has more dependencies than it can store."""


def _innermost() -> Dependencies | None:
    found = _current.get()
    if isinstance(found, _Miss):
        return None if (scope := found.scope()) is None else scope[1]
    return found


def running(cache: Cache[Any]) -> Dependencies | None:
    """Return the dependencies of the innermost computation on this cache that the caller is part of."""
    found = _innermost()
    while found is not None and found._cache is not cache:
        found = found._outer
    return found


def inheriting(cache: Cache[Any]) -> Dependencies | None:
    """Like `running`, but None unless that computation must learn of nested calls."""
    found = running(cache)
    return found if found is not None and found.inherits else None


async def invalidate_dependents(driver: Driver, key: str) -> None:
    """Invalidate the results that have used a key whose value a fill has changed."""
    with contextlib.suppress(CacheError):
        await driver.native(driver.cache._invalidate_dependents, key)


class Dependencies:
    """What one run of a factory has used. The factory runs in its `with` block."""

    __slots__ = (
        *("_cache", "_depth", "_function", "_hits", "_limit", "_outer", "_seen", "_token", "_uncounted"),
        *("inherits", "is_over_limit", "is_spoiled", "stamps", "tags"),
    )

    def __init__(self, *, inherits: bool, function: str | None = None) -> None:
        """function: the key prefix of the memoized function that is computed."""
        self.inherits = inherits
        self._function = function
        self.stamps: Stamps = {}
        # The stored names of the tags from `add_tags`.
        self.tags: dict[str, None] = {}
        self.is_spoiled = self.is_over_limit = False
        # The hits that are yet to be confirmed.
        self._hits: list[_Hit] = []
        self._seen: set[tuple[str, int]] = set()
        # Set while the factory runs. A task that outlives it finds None, and does not keep the cache alive.
        self._cache: Cache[Any] | None = None
        self._uncounted: list[Cache[Any]] = []
        self._outer: Dependencies | None = None
        self._depth = 0
        self._limit = STAMPS_MAX

    def recording(self, cache: Cache[Any], results: int = 1) -> Dependencies:
        """Return the context manager in which to run the factory of this many results."""
        self._cache, self._outer = cache, _innermost()
        if self._outer is not None and self._outer._cache is not None:
            self._depth = self._outer._depth + 1
        else:
            self._outer = None
        limit = _DEEP_STAMPS_MAX if self._depth >= _DEEP else STAMPS_MAX
        self._limit = min(self._limit, limit, _BATCH_STAMPS_MAX // results)
        return self

    def __enter__(self) -> None:
        self._token = _current.set(self)
        if self.inherits and self._cache is not None:
            self._cache._count_recording(1, _current.get)
            self._uncounted.append(self._cache)

    def __exit__(self, *_: object) -> None:
        self.close()
        token = self._token
        del self._token
        # A task whose event loop is gone is finalized in another context.
        with contextlib.suppress(ValueError):
            _current.reset(token)

    def close(self) -> None:
        """Ignore all later calls."""
        self._cache = None
        if self._uncounted:
            self._uncounted.pop()._count_recording(-1, _current.get)

    def add(self, stamps: Iterable[tuple[str, int]] | None) -> None:
        """Add the stamps of an inner result. None stands for a result that may have been invalidated."""
        if stamps is None:
            self.is_spoiled = True
        elif self.inherits:
            known = self.stamps.setdefault
            for marker, timestamp in stamps:
                if known(marker, timestamp) != timestamp:
                    self.is_spoiled = True
            if len(self.stamps) + len(self._hits) > self._limit:
                self._give_up()

    def _give_up(self) -> None:
        self.inherits, self.is_over_limit, self.stamps, self._hits = False, True, {}, []

    async def _add_source(self, driver: Driver, path: Path, function: str | None) -> None:
        """Depend on the namespaces and the function of an inner result."""
        if function is not None and function == self._function:
            self._limit = min(self._limit, _RECURSIVE_STAMPS_MAX)
        if not path.is_writable:
            self.is_spoiled = True
        elif path.markers and not markers.fits_stamp(path.markers[-1]):
            self._give_up()
        elif path.markers:
            self.add(zip(path.markers, path.timestamps, strict=True))
        # On servers, each result has a stamp for its function.
        if function is not None and not _Conversations.are_for(driver.cache):
            self.add(driver.cache._mark_keys([(path.prefix + function, None)], markers.NEW_SECONDS))

    async def _mark(self, driver: Driver, used: list[tuple[str, int | None]]) -> list[tuple[str, int]] | None:
        """Return the stamp of each key's marker, or None if one is not to be had."""
        marked = []
        try:
            for part in single_trip.in_parts(used):
                marked += await driver.native(driver.cache._mark_keys, part, markers.NEW_SECONDS)
        except CacheError:
            return None
        return None if None in marked else marked

    async def add_misses(self, driver: Driver, keys: list[str], path: Path, function: str | None) -> None:
        """Depend on keys that are about to be computed, by this caller or another, whatever comes of that."""
        await self._add_source(driver, path, function)
        if len(keys) > self._limit:
            self._give_up()
        if self.inherits:
            self.add(await self._mark(driver, [(key, None) for key in keys]))

    async def add_hits(
        self, driver: Driver, hits: Mapping[str, tuple[Any, int]], path: Path, function: str | None, *, may_change: bool
    ) -> None:
        """Depend on the results of `get`. may_change: a refresh may replace them before they expire."""
        new = [hit for key, (_, timestamp) in hits.items() if (hit := (key, timestamp)) not in self._seen]
        if not new or self.is_spoiled:
            return
        await self._add_source(driver, path, function)
        if len(new) > self._limit:
            self._give_up()
        if not self.inherits:
            return
        try:
            described = await driver.native(driver.cache._stamps_of, [key for key, _ in new])
        except CacheError:
            described = [None] * len(new)
        urgent: list[_Hit] = []
        is_local = not _Conversations.are_for(driver.cache)
        for (key, timestamp), found in zip(new, described, strict=True):
            if found is None or found[0] != timestamp:
                self.is_spoiled = True
                return
            is_urgent = is_local or may_change or found[1] < _DEFERRED_TTL_SECONDS_MIN
            (urgent if is_urgent else self._hits).append((key, timestamp, found[2]))
        await self._confirm(driver, urgent)
        self._seen.update(new)

    async def _confirm(self, driver: Driver, hits: list[_Hit]) -> None:
        marked = await self._mark(driver, [(key, timestamp) for key, timestamp, _ in hits]) if hits else []
        if marked is None:
            self.is_spoiled = True
        else:
            self.add([stamp for own, (*_, stamps) in zip(marked, hits, strict=True) for stamp in (own, *stamps)])

    async def settle(self, driver: Driver, key: str) -> Stamps | None:
        """End the recording, and return the inherited stamps, or None if it is spoiled. key: one that was computed."""
        self.close()
        hits, self._hits = self._hits, []
        if hits and not self.is_spoiled:
            await self._confirm(driver, hits)
        if self.is_over_limit and singleflight_of(driver.cache).should_log(TooManyDependencies):
            _LOG.warning(
                "%s has used more cached results than it can depend on, so only its own key and tags invalidate it. "
                "Give such results a common tag or a short TTL, or pass inherit=False. This is logged once",
                quoted(key),
            )
        # A thread may still be adding to them.
        return None if self.is_spoiled else self.stamps.copy()
