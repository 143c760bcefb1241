"""The methods that a tracked cache overrides.

The native methods have no hook, so `track` changes the class of the cache. Other caches pay nothing. Outside a
transaction each method calls the native one.
"""

from __future__ import annotations

import functools
import math
import pickle
from typing import TYPE_CHECKING, Any, Final

from .._compute.sync_driver import SyncDriver, run_sync
from .._core import Cache, _seconds
from ..aio import AsyncCache
from .changes import replay
from .state import open_for, repeat_at_end, suspended
from .view import (
    MISS,
    defer_put,
    is_hidden,
    is_key,
    note_clear,
    note_remove,
    note_swap,
    own_entry,
    own_put,
    with_own_changes,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from .changes import Step
    from .state import Lags

    _Base = Any
else:
    _Base = Cache

# A longer lag would come close to the time for which servers keep a tombstone.
_LAG_SECONDS_MAX: Final = 600


def track(cache: Cache[Any] | AsyncCache[Any], lags: Lags, lag: Any) -> None:
    """Make a cache follow the transactions of the database with these `lags`. Raises TypeError or ValueError."""
    lag_us, cache = parse_lag(lag), cache.cache if isinstance(cache, AsyncCache) else cache
    if not isinstance(cache, Cache):
        raise TypeError(
            f"cache must be a Cache or an AsyncCache, not {type(cache).__name__}; nothing is tracked. "
            "A namespace is tracked with its cache"
        )
    cache._call_memoized_in_python()
    if not isinstance(cache, Tracked):
        base: type = type(cache)
        cache.__class__ = _tracked_class(base)
    lags[cache] = lag_us


def parse_lag(lag: Any) -> int:
    """Return a `lag` argument in microseconds. Raises TypeError or ValueError."""
    seconds = lag.total_seconds() if hasattr(lag, "total_seconds") else lag
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"lag must be a number of seconds, not {type(lag).__name__}; nothing is tracked")
    if not 0 <= seconds <= _LAG_SECONDS_MAX:
        raise ValueError(f"lag is {lag!r}, but must be 0 to {_LAG_SECONDS_MAX} seconds; nothing is tracked")
    return math.ceil(seconds * 1e6)


def replay_now(steps: dict[Cache[Any], list[Step]]) -> None:
    """Run the result of `Transaction.end` in this thread."""
    for cache, of_cache in steps.items():
        with suspended():
            run_sync(replay(SyncDriver(cache), of_cache))


@functools.cache
def _tracked_class(base: type) -> Any:
    return type(base.__name__, (Tracked, base), {"__slots__": (), "__module__": base.__module__})


def _is_timestamp(given: Any) -> bool:
    return given is None or (hasattr(given, "__index__") and 0 <= given < 2**63)


class Tracked(_Base):  # type: ignore[misc]
    """See `Cache` for each method. Invalid arguments are passed on, so that the native method reports them."""

    __slots__ = ()

    # ---- reads see the transaction's own changes

    def get(self, key: str, default: Any = None, *, read_quorum: Any = None, **kwargs: Any) -> Any:
        if is_hidden(self, key):
            return own_entry(self, key, default)
        return super().get(key, default, read_quorum=read_quorum, **kwargs)

    def _get_here(self, key: str, default: Any, read_quorum: Any, copy: Any = None) -> Any:
        if is_hidden(self, key):
            return own_entry(self, key, default)
        return super()._get_here(key, default, read_quorum, copy)

    def get_many(self, keys: Iterable[str], **kwargs: Any) -> Any:
        if not open_for(self) or isinstance(keys, (str, bytes)):
            return super().get_many(keys, **kwargs)
        keys = list(keys)
        return with_own_changes(self, keys, super().get_many(keys, **kwargs))

    def __contains__(self, key: str) -> bool:
        return own_put(self, key) is not None if is_hidden(self, key) else super().__contains__(key)

    def ttl(self, key: str) -> Any:
        if not is_hidden(self, key):
            return super().ttl(key)
        put = own_put(self, key)
        ttl = MISS if put is None else put.ttl or self._default_ttl
        return None if ttl == math.inf else ttl

    def touch(self, key: str, ttl: Any) -> Any:
        if not is_hidden(self, key):
            return super().touch(key, ttl)
        if (put := own_put(self, key)) is not None:
            put.ttl = None if ttl is None else _seconds("ttl", ttl)
        return put is not None

    # ---- puts are deferred

    def put(self, key: str, value: Any, timestamp: Any = None, *, ttl: Any = None, write_quorum: Any = None) -> Any:
        if not (open_for(self) and is_key(key) and _is_timestamp(timestamp)):
            return super().put(key, value, timestamp, ttl=ttl, write_quorum=write_quorum)
        defer_put(self, key, self._freeze(key, value), timestamp, None if ttl is None else _seconds("ttl", ttl))
        return True

    def _freeze(self, key: str, value: Any) -> Callable[[], Any]:
        """Return a function that returns the value as it is now. Raises as `put` does if it cannot be serialized."""
        try:
            return functools.partial(pickle.loads, pickle.dumps(value, pickle.HIGHEST_PROTOCOL))
        except Exception:  # noqa: BLE001 - the cache may have another serializer, and has the better message
            pass
        (fill,) = self._begin_fills([key])
        try:
            fill.set(self, value, fill.timestamp, None, [])
        finally:
            fill.abandon()
        return lambda: value

    def put_many(self, items: Any, timestamp: Any = None, **kwargs: Any) -> Any:
        if not open_for(self) or isinstance(items, (str, bytes)):
            return super().put_many(items, timestamp, **kwargs)
        for item in items.items() if hasattr(items, "items") else items:
            if isinstance(item, (tuple, list)) and len(item) in (2, 3):
                self.put(item[0], item[1], item[2] if len(item) == 3 else timestamp, **kwargs)
            else:
                super().put_many([item], timestamp, **kwargs)
        return []

    # ---- invalidations are repeated

    def remove(self, key: str, timestamp: Any = None, *, write_quorum: Any = None) -> Any:
        had_put = note_remove(self, key)
        return super().remove(key, timestamp, write_quorum=write_quorum) or had_put

    def remove_many(self, keys: Iterable[str], timestamp: Any = None, **kwargs: Any) -> Any:
        if not open_for(self) or isinstance(keys, (str, bytes)):
            return super().remove_many(keys, timestamp, **kwargs)
        keys = list(keys)
        had_puts = sum(note_remove(self, key) for key in keys)
        return max(had_puts, super().remove_many(keys, timestamp, **kwargs))

    def clear(self, timestamp: Any = None) -> Any:
        if _is_timestamp(timestamp):
            note_clear(self, "")
            repeat_at_end(self, ("clear", timestamp), lambda driver: driver.in_thread(lambda: self.clear(timestamp)))
        return super().clear(timestamp)

    # ---- counters and locks act at once, unless the key has a deferred put

    def compare_and_put(self, key: str, value: Any, expected: Any, **kwargs: Any) -> Any:
        if (put := note_swap(self, key)) is None:
            return super().compare_and_put(key, value, expected, **kwargs)
        return expected == put.timestamp and self.put(key, value, **kwargs)

    def compare_and_remove(self, key: str, expected: Any, **kwargs: Any) -> Any:
        if (put := note_swap(self, key)) is None:
            return super().compare_and_remove(key, expected, **kwargs)
        return expected == put.timestamp and note_remove(self, key)
