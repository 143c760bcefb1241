"""The methods that a tracked or followed cache replaces. `_transactions/state.py` tells the two apart.

The native methods have no hook, so `track` changes the class of the cache. Other caches pay nothing.
The hits of memoized functions and namespaces stay native while the caller's transactions have changed nothing.
"""

from __future__ import annotations

import functools
import inspect
import math
from typing import TYPE_CHECKING, Any, Final

from .._base.text import escape_text, type_name
from .._calls import blocking
from .._core import Cache, _ComputeOps, _GuardOps, _parse_setting
from .._entries import OPERATIONS, Entries
from .._transactions import view, writes
from .._transactions.own_calls import note_miss
from .._transactions.state import entered, has_changes, open_for, repeat_at_end, tracked
from .._transactions.view import MISS, get_own, is_hidden
from ..aio import AsyncCache
from . import tracked_locations as locations

if TYPE_CHECKING:
    from collections.abc import Callable

    from .._drivers.driver import Driver
    from .._transactions.state import Lags

# A longer lag would come close to the time for which servers keep a tombstone.
_LAG_SECONDS_MAX: Final = 600
# The writes that do not go through `Entries` on a plain `Cache`.
_FOLLOWED_WRITES: Final = ("add", "clear", "compare_and_put", "incr", "put", "put_many", "remove", "remove_many")


def track(cache: Cache[Any] | AsyncCache[Any], lags: Lags, lag: Any) -> None:
    """Make a cache follow the transactions of the database with these `lags`. Raises TypeError or ValueError.

    For the cache of a framework backend, that also applies to the other backends at its location.
    """
    lag_us = parse_lag(lag)
    cache = cache.cache if isinstance(cache, AsyncCache) else cache
    if not isinstance(cache, Cache):
        class_name = escape_text(f"{type(cache).__module__}.{type(cache).__name__}")
        raise TypeError(
            f"cache must be a Cache or an AsyncCache, not {class_name}; nothing is tracked. "
            "A namespace is tracked with its cache"
        )

    _track_one(cache, lags, lag_us)
    for other in locations.add_tracking(cache, lags, lag_us):
        _track_one(other, lags, max(lag_us, lags.get(other, 0)))


def track_with_location(cache: Cache[Any], location: locations.Location) -> None:
    """Track the new cache of a backend whenever another at its location is tracked, now or later."""
    for tracking in locations.add_cache(cache, location):
        _track_one(cache, tracking.lags, max(tracking.lag_us, tracking.lags.get(cache, 0)))


def _track_one(cache: Cache[Any], lags: Lags, lag_us: int) -> None:
    _GuardOps.keep_tombstones_for_snapshots(cache, lag_us)
    base: Any = type(cache)
    if not issubclass(base, Tracked):
        cache.__class__ = _tracked_class(base)
        if base.get is Cache.get:
            _ComputeOps.track_hits(cache, has_changes, note_miss)

    tracked[cache] = max(lag_us, tracked.get(cache, 0))
    lags[cache] = lag_us


def follow(cache: Cache[Any], lags: Lags) -> None:
    """Make a cache follow the transactions of a database, without changing its class or its reads."""
    native_put = cache.put
    native_remove = cache.remove

    # `set` and `delete` would call the wrappers of `put` and `remove`, which costs a second Python call.
    @functools.wraps(cache.set)
    def set_value(key: str, value: Any, ttl: Any = None, **options: Any) -> Any:
        if options or entered():
            return Cache.set(cache, key, value, ttl, **options)
        return native_put(key, value, ttl=ttl)

    @functools.wraps(cache.delete)
    def delete(key: str) -> Any:
        return cache.remove(key) if entered() or type(cache) is not Cache else native_remove(key)

    lags[cache] = 0
    vars(cache).update(set=set_value, delete=delete)
    for name in _FOLLOWED_WRITES:
        setattr(cache, name, _followed_write(cache, name))


def _followed_write(cache: Cache[Any], name: str) -> Callable[..., Any]:
    in_transaction: Any = Tracked.clear if name == "clear" else blocking(getattr(Entries, name))

    @functools.wraps(getattr(cache, name))
    def write(*args: Any, **kwargs: Any) -> Any:
        method = in_transaction if entered() and open_for(cache) else getattr(type(cache), name)
        return method(cache, *args, **kwargs)

    return write


def parse_lag(lag: Any) -> int:
    """Return a `lag` argument in microseconds. Raises TypeError or ValueError."""
    lag = _parse_setting("lag", lag, default=0)
    seconds = lag.total_seconds() if hasattr(lag, "total_seconds") else lag
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"lag must be a number of seconds, not {type_name(lag)}; nothing is tracked")
    if not 0 <= seconds <= _LAG_SECONDS_MAX:
        raise ValueError(f"lag is {lag!r}, but must be 0 to {_LAG_SECONDS_MAX} seconds; nothing is tracked")
    return math.ceil(seconds * 1e6)


@functools.cache
def _tracked_class(base: type) -> Any:
    # `Tracked` follows a program's subclass, whose overrides then reach it through `super`.
    return type(
        base.__name__,
        (Tracked,) if base is Cache else (base, Tracked),
        {"__slots__": (), "__module__": base.__module__},
    )


class Tracked(Cache[Any]):
    """Reads see the caller's own changes. The others go through `Entries`, whose driver applies the transactions."""

    __slots__ = ()

    def get(self, key: str, default: Any = None, *, read_quorum: Any = None, copy: Any = None) -> Any:
        if is_hidden(self, key):
            return get_own(self, key, default)

        found = super().get(key, default, read_quorum=read_quorum, copy=copy)
        if found[1] == MISS:
            note_miss(key)
        return found

    def _get_here(self, key: str, default: Any, read_quorum: Any, copy: Any = None) -> Any:
        if is_hidden(self, key):
            return get_own(self, key, default)

        found = super()._get_here(key, default, read_quorum, copy)
        if found is None or found[1] == MISS:
            note_miss(key)
        return found

    def clear(self, timestamp: Any = None) -> Any:
        if not writes.is_timestamp(timestamp):
            return Cache.clear(self, timestamp)

        async def clear_again(driver: Driver) -> str:
            await driver.in_thread(lambda: Tracked.clear(self, timestamp))
            return ""

        view.note_clear(self, "")
        if timestamp is None:
            view.clear_at_end(self, "", clear_again)
        else:
            repeat_at_end(self, ("clear", timestamp), clear_again, only_if_written=True)

        try:
            return Cache.clear(self, timestamp)
        finally:
            view.note_deleted(self, [""], are_prefixes=True)

    def put(self, *args: Any, **kwargs: Any) -> Any:
        return _put(self, *args, **kwargs) if open_for(self) else super().put(*args, **kwargs)

    __contains__ = blocking(Entries.contains, "__contains__")


_put: Final = blocking(Entries.put)

# The other native operations on keys know nothing of transactions.
for _name in OPERATIONS.keys() - {"explain", *vars(Tracked)}:
    if not inspect.isfunction(getattr(Cache, _name)):
        setattr(Tracked, _name, blocking(getattr(Entries, _name)))
