"""The methods that a tracked cache overrides.

The native methods have no hook, so `track` changes the class of the cache. Other caches pay nothing.
"""

from __future__ import annotations

import functools
import math
from typing import TYPE_CHECKING, Any, Final

from .._compute.sync_driver import SyncDriver, run_sync
from .._core import Cache, _seconds
from ..aio import AsyncCache
from . import view, writes
from .own_calls import note_misses
from .state import is_tracking, repeat_at_end, tracked
from .view import MISS, is_hidden, own_entry, own_put
from .writes import PutCall

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from .._compute.driver import Driver
    from .state import Lags

    _Base = Any
else:
    # A mixin, so that the tracked class has the memory layout of any subclass of `Cache`.
    _Base = object

# A longer lag would come close to the time for which servers keep a tombstone.
_LAG_SECONDS_MAX: Final = 600


def track(cache: Cache[Any] | AsyncCache[Any], lags: Lags, lag: Any) -> None:
    """Make a cache follow the transactions of the database with these `lags`. Raises TypeError or ValueError."""
    lag_us, cache = parse_lag(lag), cache.cache if isinstance(cache, AsyncCache) else cache
    if not isinstance(cache, Cache):
        kind = type(cache)
        raise TypeError(
            f"cache must be a Cache or an AsyncCache, not {kind.__module__}.{kind.__name__}; nothing is tracked. "
            "A namespace is tracked with its cache"
        )
    cache._call_memoized_in_python()
    if not isinstance(cache, Tracked):
        base: type = type(cache)
        cache.__class__ = _tracked_class(base)
    tracked[cache] = max(lag_us, tracked.get(cache, 0))
    lags[cache] = lag_us


def parse_lag(lag: Any) -> int:
    """Return a `lag` argument in microseconds. Raises TypeError or ValueError."""
    seconds = lag.total_seconds() if hasattr(lag, "total_seconds") else lag
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"lag must be a number of seconds, not {type(lag).__name__}; nothing is tracked")
    if not 0 <= seconds <= _LAG_SECONDS_MAX:
        raise ValueError(f"lag is {lag!r}, but must be 0 to {_LAG_SECONDS_MAX} seconds; nothing is tracked")
    return math.ceil(seconds * 1e6)


@functools.cache
def _tracked_class(base: type) -> Any:
    return type(base.__name__, (Tracked, base), {"__slots__": (), "__module__": base.__module__})


def _awaitable(call: Callable[..., Any]) -> Callable[..., Awaitable[Any]]:
    """Give a blocking function the form that `writes.py` takes."""

    async def blocking(*args: Any) -> Any:
        return call(*args)

    return blocking


class Tracked(_Base):  # type: ignore[misc]
    """See `Cache` for each method, and `writes.py` for what a transaction changes."""

    __slots__ = ()

    # ---- reads see the transaction's own changes

    def get(self, key: str, default: Any = None, *, read_quorum: Any = None, **kwargs: Any) -> Any:
        if is_hidden(self, key):
            return own_entry(self, key, default)
        found = super().get(key, default, read_quorum=read_quorum, **kwargs)
        if found[1] == MISS:
            note_misses([key])
        return found

    def _get_here(self, key: str, default: Any, read_quorum: Any, copy: Any = None) -> Any:
        if is_hidden(self, key):
            return own_entry(self, key, default)
        found = super()._get_here(key, default, read_quorum, copy)
        if found is None or found[1] == MISS:
            note_misses([key])
        return found

    def get_many(self, keys: Iterable[str], **kwargs: Any) -> Any:
        if not is_tracking(self) or isinstance(keys, (str, bytes)):
            return super().get_many(keys, **kwargs)
        keys = list(keys)
        return view.with_own_changes(self, keys, super().get_many(keys, **kwargs))

    def __contains__(self, key: str) -> bool:
        if is_hidden(self, key):
            return own_put(self, key) is not None
        if not (is_present := bool(super().__contains__(key))):
            note_misses([key])
        return is_present

    def ttl(self, key: str) -> Any:
        if not is_hidden(self, key):
            return super().ttl(key)
        if (put := own_put(self, key)) is None:
            return float(MISS)
        return None if put.expires_ms == math.inf else max(0.0, put.expires_ms - self._ttl_clock_ms()) / 1000

    def touch(self, key: str, ttl: Any) -> Any:
        if not is_hidden(self, key):
            return super().touch(key, ttl)
        if (put := own_put(self, key)) is not None:
            put.expires_ms = view.expiry_ms(self, None if ttl is None else _seconds("ttl", ttl))
        return put is not None

    # ---- writes

    def put(self, key: str, value: Any, timestamp: Any = None, *, ttl: Any = None, write_quorum: Any = None) -> Any:
        native = functools.partial(super().put, key, value, timestamp, ttl=ttl, write_quorum=write_quorum)
        if not writes.is_in_transaction(self):
            return native()
        call = PutCall(key, value, timestamp, ttl, write_quorum)
        return run_sync(writes.put(SyncDriver(self), call, _awaitable(native)))

    def put_many(self, items: Any, timestamp: Any = None, **kwargs: Any) -> Any:
        native = functools.partial(super().put_many, timestamp=timestamp, **kwargs)
        if not writes.is_in_transaction(self) or isinstance(items, (str, bytes)):
            return native(items)
        put_one = _awaitable(functools.partial(self.put, **kwargs))
        return run_sync(writes.put_many(items, timestamp, put_one, _awaitable(native)))

    def remove(self, key: str, timestamp: Any = None, *, write_quorum: Any = None) -> Any:
        native = functools.partial(super().remove, key, timestamp, write_quorum=write_quorum)
        if not is_tracking(self):
            return native()
        return any(run_sync(writes.remove(SyncDriver(self), [key], timestamp, _awaitable(native))))

    def remove_many(self, keys: Iterable[str], timestamp: Any = None, **kwargs: Any) -> Any:
        if not is_tracking(self) or isinstance(keys, (str, bytes)):
            return super().remove_many(keys, timestamp, **kwargs)
        keys = list(keys)
        native = functools.partial(super().remove_many, keys, timestamp, **kwargs)
        return max(run_sync(writes.remove(SyncDriver(self), keys, timestamp, _awaitable(native))))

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

    def compare_and_put(self, key: str, value: Any, expected: Any, *, ttl: Any = None, write_quorum: Any = None) -> Any:
        if not writes.is_in_transaction(self):
            return super().compare_and_put(key, value, expected, ttl=ttl, write_quorum=write_quorum)
        call = PutCall(key, value, None, ttl, write_quorum)
        return run_sync(writes.compare_and_put(SyncDriver(self), call, expected))

    def compare_and_remove(self, key: str, expected: Any, *, write_quorum: Any = None) -> Any:
        if not is_tracking(self):
            return super().compare_and_remove(key, expected, write_quorum=write_quorum)
        return run_sync(writes.compare_and_remove(SyncDriver(self), key, expected, write_quorum))
