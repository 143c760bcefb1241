"""Extends tracking from one framework backend to the others on the same entries. Used by `tracked.py` and `contrib`.

Backends with different options have different `Cache` objects, and each opens its cache at its first use.

Invariant: a cache is listed before the trackings are read, and a tracking before the caches. So no lock is needed.
"""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

if TYPE_CHECKING:
    from .._core import Cache
    from .._transactions.state import Lags

# One item for each server. Two caches that have an item in common have the same entries.
Location: TypeAlias = frozenset[object]


class Tracking(NamedTuple):
    """One call of `track_transactions` on a backend's cache. It ends when that cache is closed."""

    cache: Cache[Any]
    location: Location
    lags: Lags
    lag_us: int


_locations: Final[weakref.WeakKeyDictionary[Cache[Any], Location]] = weakref.WeakKeyDictionary()
# By the `id` of the cache, and that of the database's lags.
_trackings: Final[dict[tuple[int, int], Tracking]] = {}


def add_cache(cache: Cache[Any], location: Location) -> list[Tracking]:
    """List the new cache of a backend. Returns the trackings that apply to it."""
    _locations[cache] = location
    trackings = list(_trackings.values())
    return [tracking for tracking in trackings if tracking.location & location and not tracking.cache.closed]


def add_tracking(cache: Cache[Any], lags: Lags, lag_us: int) -> list[Cache[Any]]:
    """Record that a cache is tracked. If it belongs to a backend, returns the other caches at its location."""
    if (location := _locations.get(cache)) is None:
        return []

    _trackings[id(cache), id(lags)] = Tracking(cache, location, lags, lag_us)
    listed = [reference() for reference in _locations.keyrefs()]
    return [other for other in listed if other is not None and other is not cache and _locations[other] & location]
