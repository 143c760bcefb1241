"""A cachelib backend, for Flask-Session and other users of cachelib.

app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=Cache("local:shop"))
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from cachelib import BaseCache

from .. import _recent
from .._compute.guarded_sets import GuardedCalls
from .._compute.sync_driver import SyncDriver, run_sync
from .._core import CacheError, _parse_setting
from .._options import parse_options
from .._text import quoted
from ._requests import FLASK_REQUESTS
from ._shared import Shared, as_ttl, check_guard_sets

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable
    from datetime import timedelta

    from .. import _core

_MISS: Final = (None, -1)
_GUARDED: Final = {"put": "set", "put_many": "set_many", "add": "add", "remove": "delete", "remove_many": "delete_many"}


class Cache(BaseCache):
    """A cache with cachelib's API.

    location: "valkey://host,valkey://other" for servers, "local:NAME" for a server shared by the workers of this host,
    or any other name for an in-process cache of 64 MiB. default_timeout: seconds; 0 for no expiry.
    ignore_delete_many_errors: if False, `delete_many` raises RuntimeError when the cache is unavailable. key_prefix:
    each prefix has its own keys, and `clear` affects only those. guard_sets: a `set` or `add` after a miss stores
    nothing if another request has deleted the key since that miss. options: arguments of `Cache.connect`, `Cache.local`
    or `Cache`; use a signing_key for servers on a network.

    In a Flask app, each request sees every earlier write: see `Cache.fresh`. `fresh_requests=False` turns that off.
    With `inherit=False`, no computed result on `cache` is invalidated with the results that it has used.

    While the cache is unavailable, reads miss and writes are dropped. `failures` counts such calls by error type.
    """

    def __init__(
        self,
        location: str | Iterable[str] = "",
        default_timeout: int | timedelta = 300,
        ignore_delete_many_errors: bool = True,
        key_prefix: str | None = None,
        *,
        guard_sets: bool = True,
        **options: Any,
    ) -> None:
        default_timeout = _parse_setting("default_timeout", default_timeout, default=300)
        ignores_errors = _parse_setting("ignore_delete_many_errors", ignore_delete_many_errors, default=True)
        super().__init__(default_timeout, ignores_errors)

        options = parse_options(options)
        self._guards_sets = check_guard_sets(options.pop("guard_sets", guard_sets))
        self._shared = Shared.of(location, options)
        FLASK_REQUESTS.add(self._shared)
        self._namespace = key_prefix or None
        self._names = (key_prefix,) if key_prefix else ()
        self.failures = self._shared.failures

    @property
    def cache(self) -> _core.Cache[Any]:
        """The underlying `Cache`, for `stats()`, `metrics()` or `serve()`."""
        return self._shared.cache()

    def _call(self, operation: str, *args: Any, fallback: Any = None, **kwargs: Any) -> Any:
        return self._shared.call(operation, *args, namespace=self._namespace, fallback=fallback, **kwargs)

    def _write(self, operation: str, *args: Any, fallback: Any = None, **kwargs: Any) -> Any:
        """Make a call that guarded sets change. operation: the name of the plain one."""
        if not self._guards_sets:
            return self._call(operation, *args, fallback=fallback, **kwargs)

        try:
            calls = GuardedCalls(SyncDriver(self._shared.cache()), self._names)
            return run_sync(getattr(calls, _GUARDED[operation])(*args, **kwargs))
        except CacheError as error:
            remove = self._shared.handle_error(operation, error)

        if remove is not None:
            self._write(remove, args[0])
        return fallback

    def _note_reads(self, keys: Collection[str], found: Collection[str]) -> None:
        if self._guards_sets and (cache := self._shared.open_cache) is not None:
            _recent.note_reads(cache, self._names, keys, found)

    def _ttl(self, timeout: int | timedelta | None) -> float:
        """Convert a timeout to a TTL in seconds. In cachelib, 0 means no expiry and a negative one expires at once."""
        seconds = self._normalize_timeout(timeout)
        return max(as_ttl(seconds or None), 0.001)

    def get(self, key: str) -> Any:
        value, timestamp = self._call("get", key, fallback=_MISS)
        if timestamp < 0 or _recent.has_misses():
            self._note_reads([key], [key] if timestamp >= 0 else [])
        return value

    def get_many(self, *keys: str) -> list[Any]:
        found = self._call("get_many", keys, on_error="skip", fallback={})
        self._note_reads(keys, found)
        return [found.get(key, _MISS)[0] for key in keys]

    def has(self, key: str) -> bool:
        is_present = bool(self._call("__contains__", key))
        self._note_reads([key], [key] if is_present else [])
        return is_present

    def set(self, key: str, value: Any, timeout: int | timedelta | None = None) -> bool:
        return bool(self._write("put", key, value, ttl=self._ttl(timeout)))

    def add(self, key: str, value: Any, timeout: int | timedelta | None = None) -> bool:
        return bool(self._write("add", key, value, ttl=self._ttl(timeout)))

    def set_many(self, mapping: dict[str, Any], timeout: int | timedelta | None = None) -> list[str]:
        rejected = self._write("put_many", mapping, ttl=self._ttl(timeout), fallback=mapping)
        return [key for key in mapping if key not in rejected]

    def delete(self, key: str) -> bool:
        return bool(self._write("remove", key))

    def delete_many(self, *keys: str) -> list[str]:
        if self._write("remove_many", keys) is not None:
            return list(keys)
        if not self.ignore_delete_many_errors:
            raise RuntimeError(f"Failed to delete keys: {quoted(list(keys))}")
        return []

    def clear(self) -> bool:
        return self._call("clear", fallback=False) is not False

    def inc(self, key: str, delta: int = 1) -> int | None:
        total: int | None = self._call("incr", key, delta, ttl=self._ttl(None))
        if total is not None:
            self._note_reads([key], [key])
        return total

    def dec(self, key: str, delta: int = 1) -> int | None:
        return self.inc(key, -delta)
