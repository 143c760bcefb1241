"""The methods that a tracked cache overrides.

The native methods have no hook, so `track` changes the class of the cache. Other caches pay nothing.
The hits of memoized functions and namespaces stay native while the caller's transactions have changed nothing.
"""

from __future__ import annotations

import functools
import math
from typing import TYPE_CHECKING, Any, Final

from .._base.hints import explains_arguments
from .._base.text import escape_text, type_name
from .._core import Cache, _CacheInfo, _ComputeOps, _GuardOps, _parse_setting, _seconds
from .._drivers.driver import needs_guard
from .._drivers.sync_driver import SyncDriver, run_sync
from .._operations.entries import Entries
from .._transactions import hooks, view, writes
from .._transactions.own_calls import note_miss
from .._transactions.state import has_changes, repeat_at_end, tracked
from .._transactions.view import MISS, get_own, is_hidden, own_put
from ..aio import AsyncCache
from . import locations

if TYPE_CHECKING:
    from collections.abc import Callable

    from .._drivers.driver import Driver
    from .._transactions.state import Lags

    _Base = Any
else:
    # A mixin, so that the tracked class has the memory layout of any subclass of `Cache`.
    _Base = object

# A longer lag would come close to the time for which servers keep a tombstone.
_LAG_SECONDS_MAX: Final = 600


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
    return type(base.__name__, (Tracked, base), {"__slots__": (), "__module__": base.__module__})


class Tracked(_Base):  # type: ignore[misc]
    """See `Cache` for each method, and `hooks.py` for the writes. Reads see the caller's own changes."""

    __slots__ = ()

    def get(self, key: str, default: Any = None, *, read_quorum: Any = None, **kwargs: Any) -> Any:
        if is_hidden(self, key):
            return get_own(self, key, default)

        found = super().get(key, default, read_quorum=read_quorum, **kwargs)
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

    def __contains__(self, key: str) -> bool:
        if is_hidden(self, key):
            return own_put(self, key) is not None
        if not (is_present := bool(super().__contains__(key))):
            note_miss(key)
        return is_present

    def ttl(self, key: str) -> Any:
        if not is_hidden(self, key):
            return super().ttl(key)
        if (put := own_put(self, key)) is None:
            return float(MISS)
        return None if put.expires_ms == math.inf else max(0.0, put.expires_ms - _CacheInfo.ttl_clock_ms(self)) / 1000

    @explains_arguments
    def touch(self, key: str, ttl: Any) -> Any:
        if not is_hidden(self, key):
            return super().touch(key, ttl)
        if (put := own_put(self, key)) is not None:
            put.expires_ms = view.expiry_ms(self, None if ttl is None else _seconds("ttl", ttl))
        return put is not None

    def clear(self, timestamp: Any = None) -> Any:
        if not writes.is_timestamp(timestamp):
            return super().clear(timestamp)

        async def clear_again(driver: Driver) -> str:
            await driver.in_thread(lambda: self.clear(timestamp))
            return ""

        view.note_clear(self, "")
        if timestamp is None:
            view.clear_at_end(self, "", clear_again)
        else:
            repeat_at_end(self, ("clear", timestamp), clear_again, only_if_written=True)

        try:
            return super().clear(timestamp)
        finally:
            view.note_deleted(self, [""], are_prefixes=True)

    def get_many(self, keys: Any, *args: Any, **kwargs: Any) -> Any:
        return self._hooked(hooks.GET_MANY, super().get_many, keys, *args, **kwargs)

    def put(self, key: str, value: Any, *args: Any, **kwargs: Any) -> Any:
        return self._hooked(hooks.PUT, super().put, key, value, *args, **kwargs)

    def put_many(self, items: Any, *args: Any, **kwargs: Any) -> Any:
        return self._hooked(hooks.PUT_MANY, super().put_many, items, *args, **kwargs)

    def compare_and_put(self, key: str, value: Any, expected: Any, **kwargs: Any) -> Any:
        return self._hooked(hooks.COMPARE_AND_PUT, super().compare_and_put, key, value, expected, **kwargs)

    # The guard comes before the transaction, so these apply it, and the native methods do not apply it again.

    def remove(self, key: str, timestamp: Any = None, **kwargs: Any) -> Any:
        if not needs_guard(self):
            return self._hooked(hooks.REMOVE, super().remove, key, timestamp, **kwargs)
        return run_sync(Entries(SyncDriver(self)).remove(key, timestamp, **kwargs))

    def remove_many(self, keys: Any, timestamp: Any = None, **kwargs: Any) -> Any:
        if not needs_guard(self):
            return self._hooked(hooks.REMOVE_MANY, super().remove_many, keys, timestamp, **kwargs)
        return run_sync(Entries(SyncDriver(self)).remove_many(keys, timestamp, **kwargs))

    def compare_and_remove(self, key: str, expected: Any, **kwargs: Any) -> Any:
        if not needs_guard(self):
            return self._hooked(hooks.COMPARE_AND_REMOVE, super().compare_and_remove, key, expected, **kwargs)
        return run_sync(Entries(SyncDriver(self)).compare_and_remove(key, expected, **kwargs))

    def _hooked(self, hook: hooks.Hook, native: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not hook.applies(self):
            return native(*args, **kwargs)

        driver = SyncDriver(self)
        return run_sync(hook.run(driver, functools.partial(driver.forward, native), *args, **kwargs))
