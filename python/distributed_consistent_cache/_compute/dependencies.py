"""Dependencies between results: what invalidates an inner result invalidates every result that has used it.

A value stores *stamps*, the timestamps of its generation keys (generation_keys.py). A computation collects those of
each inner result as one flat list, and adds stamps for the inner key and its namespaces. Drupal's cache tags are passed
upwards in this way. A key's generation key outlives its value, so an inner result that expires leaves the outer alone.

  the inner call misses   its generation key is read before the computation begins, like that of a tag
  the inner call hits     that key is read afterwards, and then the server confirms that the value is still current

Invariant: a computation that may have used an invalidated result is *spoiled*: it returns its value and stores nothing.
So is one with too many dependencies. The exception is a deep recursion, which would otherwise take quadratic time or
overflow the stack: its result is stored without the inherited stamps.
"""

from __future__ import annotations

import contextlib
import logging
import time
import weakref
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from .._base.context import context_variable
from .._base.text import quoted
from .._core import CacheError, _CacheInfo, _DependencyOps, _GenerationKeyHold, _MissPlaceholder
from .._operations import generation_keys, single_trip
from .._singleflight.queues import singleflight_of

if TYPE_CHECKING:
    import contextvars
    from collections.abc import Iterable, Mapping

    from .._core import Cache
    from .._drivers.driver import Driver
    from .._operations.generations import Path

_LOG: Final = logging.getLogger("distributed_consistent_cache")

# The timestamp of each generation key. Those of an inner result follow that of its key, as `explain` expects.
Stamps: TypeAlias = dict[str, int]

# The most stamps that a result inherits. Each takes about 50 bytes, and a generation key on a server.
STAMPS_MAX: Final = 2_500
# In a recursion every level stores the stamps of all levels below it, so the total is quadratic in this bound.
_RECURSIVE_STAMPS_MAX: Final = 128
# From this depth of nesting on, the bound is lower still, so that the time of a recursion stays linear in its depth.
_DEEP: Final = 64
_DEEP_STAMPS_MAX: Final = 48

# Hits are confirmed in one batch when the computation ends. One that expires sooner than this might be gone by then.
_DEFERRED_TTL_SECONDS_MIN: Final = 10.0

_current: Final[contextvars.ContextVar[Dependencies | _MissPlaceholder | None]] = context_variable(
    "dcc_dependencies", default=None
)

_WITHOUT_INHERITANCE: Final[weakref.WeakSet[Cache[Any]]] = weakref.WeakSet()
# For each alias, the cache whose client it shares.
_OWNERS: Final[weakref.WeakKeyDictionary[Cache[Any], Cache[Any]]] = weakref.WeakKeyDictionary()


class _Hit(NamedTuple):
    """An inner result that was found."""

    key: str
    timestamp: int
    stamps: list[tuple[str, int]]


class TooManyDependencies(Warning):
    """Identifies the warning about a result that has more dependencies than it can store."""


def _innermost() -> Dependencies | None:
    found = _current.get()
    if isinstance(found, _MissPlaceholder):
        return None if (scope := found.scope()) is None else scope.dependencies
    return found


def disable_inheritance(cache: Cache[Any]) -> None:
    """Make every computation on this cache behave as with `inherit=False`."""
    _WITHOUT_INHERITANCE.add(cache)


def share_dependencies(alias: Cache[Any], owner: Cache[Any]) -> None:
    """Let a result depend on results from either of two objects for one cache."""
    _OWNERS[alias] = owner

    # Each object counts only its own computations, so from now on its hits always look for one.
    for cache in (alias, owner):
        _DependencyOps.count_recording(cache, 1, _current.get)


def _is_same_cache(cache: Cache[Any], other: Cache[Any] | None) -> bool:
    return cache is other or (other is not None and _OWNERS.get(cache, cache) is _OWNERS.get(other, other))


def running(cache: Cache[Any]) -> Dependencies | None:
    """Return the dependencies of the innermost computation on this cache that the caller is part of."""
    found = _innermost()
    while found is not None and not _is_same_cache(cache, found._cache):
        found = found._outer
    return found


def inheriting(cache: Cache[Any]) -> Dependencies | None:
    """Like `running`, but None unless that computation must learn of nested calls."""
    found = running(cache)
    return found if found is not None and found.inherits else None


async def invalidate_dependents(driver: Driver, key: str) -> None:
    """Invalidate the results that have used a key whose value a fill has changed."""
    with contextlib.suppress(CacheError):
        await driver.native(_DependencyOps.invalidate_dependents, key)


class Dependencies:
    """What one run of a factory has used. The factory runs in its `with` block."""

    __slots__ = (
        "_began",
        "_cache",
        "_depth",
        "_function",
        "_hits",
        "_holds",
        "_is_recursive",
        "_limit",
        "_outer",
        "_seen",
        "_token",
        "_uncounted",
        "inherits",
        "is_over_limit",
        "is_spoiled",
        "stamps",
        "tags",
        "unstored",
    )

    def __init__(self, *, inherits: bool, function: str | None = None) -> None:
        """function: the key prefix of the memoized function that is computed."""
        self.inherits = inherits
        self._function = function
        self._began = time.monotonic()
        self.stamps: Stamps = {}
        # The stored names of the tags from `add_tags`.
        self.tags: dict[str, None] = {}
        self.is_spoiled = self.is_over_limit = False
        # The hits that are yet to be confirmed.
        self._hits: list[_Hit] = []
        self._holds: list[_GenerationKeyHold] = []
        self._seen: set[tuple[str, int]] = set()
        # Set while the factory runs. A task that outlives it finds None, and does not keep the cache alive.
        self._cache: Cache[Any] | None = None
        self._uncounted: list[Cache[Any]] = []
        self._outer: Dependencies | None = None
        self._depth = 0
        self._limit = STAMPS_MAX
        self._is_recursive = False
        # By key, in the form of `sharing.share`: the nested results that had too many dependencies to be stored.
        # The outermost computation and all within it share these, so that each is computed once.
        self.unstored: dict[str, Any] = {}

    def recording(self, cache: Cache[Any]) -> Dependencies:
        """Return the context manager in which to run the factory."""
        self._cache = cache
        self.inherits = self.inherits and cache not in _WITHOUT_INHERITANCE
        self._outer = _innermost()
        if self._outer is not None and self._outer._cache is not None:
            self._depth = self._outer._depth + 1
            if self._outer.inherits and _is_same_cache(cache, self._outer._cache):
                self.unstored = self._outer.unstored
        else:
            self._outer = None

        if self._depth >= _DEEP:
            self._limit_recursion(_DEEP_STAMPS_MAX)
        return self

    def _limit_recursion(self, stamps_max: int) -> None:
        self._is_recursive = True
        self._limit = min(self._limit, stamps_max)

    def __enter__(self) -> None:
        self._token = _current.set(self)
        if self.inherits and self._cache is not None:
            _DependencyOps.count_recording(self._cache, 1, _current.get)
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
        self._holds = []
        self.unstored = {}
        if self._uncounted:
            _DependencyOps.count_recording(self._uncounted.pop(), -1, _current.get)

    def add(self, stamps: Iterable[tuple[str, int]] | None) -> None:
        """Add the stamps of an inner result. None stands for a result that may have been invalidated."""
        if stamps is None:
            self.is_spoiled = True
        elif self.inherits and not self.is_over_limit:
            stamps = list(stamps)
            self._hold(stamps)

            known = self.stamps.setdefault
            for generation_key, timestamp in stamps:
                if known(generation_key, timestamp) != timestamp:
                    self.is_spoiled = True
            if len(self.stamps) + len(self._hits) > self._limit:
                self._give_up()

    def add_unstored(self, key: str, shared: Any) -> None:
        """Depend on an inner result that had too many dependencies to be stored."""
        self.unstored[key] = shared
        self.is_spoiled = True
        self.is_over_limit = True

    def _hold(self, stamps: list[tuple[str, int]]) -> None:
        """Keep the generation keys of stamps from expiring while the factory runs."""
        cache = self._cache
        if cache is None or not _CacheInfo.is_on_servers(cache):
            return
        if new := [key for key, _ in stamps if key not in self.stamps]:
            self._holds.append(_GenerationKeyHold(cache, new))

    def _give_up(self) -> None:
        if self._is_recursive and not self.is_spoiled:
            self.inherits = False
        else:
            self.is_spoiled = True
        self.is_over_limit = True
        self.stamps = {}
        self._hits = []
        self._holds = []

    async def _add_source(self, driver: Driver, path: Path, function: str | None) -> None:
        """Depend on the namespaces and the function of an inner result."""
        if function is not None and function == self._function:
            self._limit_recursion(_RECURSIVE_STAMPS_MAX)

        if not path.is_writable:
            self.is_spoiled = True
        elif path.generation_keys and not generation_keys.fits_stamp(path.generation_keys[-1]):
            self._give_up()
        elif path.generation_keys:
            self.add(zip(path.generation_keys, path.timestamps, strict=True))

        # On servers, each result has a stamp for its function.
        if function is not None and not _CacheInfo.is_on_servers(driver.cache):
            (stamp,) = _DependencyOps.stamp_keys(
                driver.cache, [(path.prefix + function, None)], 0.0, generation_keys.new_seconds(driver.cache)
            )
            self.add(None if stamp is None else [stamp])

    async def _stamp_keys(self, driver: Driver, used: list[tuple[str, int | None]]) -> list[tuple[str, int]] | None:
        """Return the stamp of each key's generation key, or None if one is not to be had."""
        # A hit may have expired during a long computation. Its generation key lets the next one accept such a hit.
        is_late = self._cache is None and time.monotonic() - self._began >= _DEFERRED_TTL_SECONDS_MIN
        ttl = generation_keys.UNKNOWN_TTL_SECONDS if is_late else generation_keys.new_seconds(driver.cache)

        results = []
        try:
            for part in single_trip.in_parts(used):
                age = time.monotonic() - self._began
                results += await driver.native(_DependencyOps.stamp_keys, part, age, ttl)
        except CacheError:
            return None

        stamps = [stamp for stamp in results if stamp is not None]
        return stamps if len(stamps) == len(results) else None

    async def add_misses(self, driver: Driver, keys: list[str], path: Path, function: str | None) -> None:
        """Depend on keys that are about to be computed, by this caller or another, whatever comes of that."""
        await self._add_source(driver, path, function)
        if len(keys) > self._limit:
            self._give_up()
        if not self.is_over_limit and self.inherits:
            self.add(await self._stamp_keys(driver, [(key, None) for key in keys]))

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
        if self.is_over_limit or not self.inherits:
            return

        try:
            described = await driver.native(_DependencyOps.describe, [key for key, _ in new])
        except CacheError:
            described = [None] * len(new)

        urgent: list[_Hit] = []
        is_local = not _CacheInfo.is_on_servers(driver.cache)
        for (key, timestamp), info in zip(new, described, strict=True):
            if info is None or info.timestamp != timestamp:
                self.is_spoiled = True
                return
            is_urgent = is_local or may_change or info.remaining < _DEFERRED_TTL_SECONDS_MIN
            batch = urgent if is_urgent else self._hits
            batch.append(_Hit(key, timestamp, info.stamps))
            self._hold(info.stamps)

        await self._confirm(driver, urgent)
        self._seen.update(new)

    async def _confirm(self, driver: Driver, hits: list[_Hit]) -> None:
        key_stamps = await self._stamp_keys(driver, [(hit.key, hit.timestamp) for hit in hits]) if hits else []
        if key_stamps is None:
            self.is_spoiled = True
        else:
            self.add([stamp for own, hit in zip(key_stamps, hits, strict=True) for stamp in (own, *hit.stamps)])

    async def settle(self, driver: Driver, key: str) -> Stamps | None:
        """End the recording, and return the inherited stamps, or None if it is spoiled. key: one that was computed."""
        self.close()
        hits = self._hits
        self._hits = []
        if hits and not self.is_spoiled:
            await self._confirm(driver, hits)

        if self.is_over_limit and singleflight_of(driver.cache).should_log(TooManyDependencies):
            _LOG.warning(
                "%s has used more cached results than it can depend on, so %s. "
                "Pass inherit=False, and give such results a common tag or a short TTL. This is logged once",
                quoted(key),
                "it is not stored" if self.is_spoiled else "only its own key and tags invalidate it",
            )
        # A thread may still be adding to them.
        return None if self.is_spoiled else self.stamps.copy()
