"""The backend class: Django's cache API and the extensions of django-redis.

Most methods describe their operation as a `Call`. `touch` runs it on the `Cache`, and `atouch` on the `AsyncCache`.
The usual writes try `_direct.py` first.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import time
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, MEMCACHE_MAX_KEY_LENGTH, BaseCache, default_key_func
from django.core.exceptions import SynchronousOnlyOperation
from django.db.models import Model, QuerySet
from django.db.models.query import RawQuerySet
from django.utils.module_loading import import_string

from ... import _core, _recent
from ..._compute.dependencies import inheriting
from ..._compute.get_or_compute import resume
from ..._compute.refresh import may_hold
from ..._compute.runner import run_async
from ..._compute.sync_driver import SyncDriver, run_sync
from ..._compute.usual_miss import recipe_of
from ..._core import CacheError, SerializationError, ValueTooLargeError, _NoHit, _SerializedOnce
from ..._keys.key_function import expect_made_keys, record, recording
from ..._transactions.state import has_written
from ..._transactions.view import own_put
from .._shared import TTL_MAX_SECONDS, as_ttl
from . import _direct as direct
from . import _guarded as guarded
from . import _operations as operations
from ._operations import Call
from ._outages import Failure, get_after_miss, is_strict, is_strict_entry, run_strictly
from ._patterns import compile_pattern, escape
from ._scans import delete_matching, scan
from ._sessions import wrap_session_engine
from ._settings import TrackedShared, guards_sets, shared_cache, with_parsed_timeout
from ._transactions import watch_connections

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping

    from ... import AsyncCache
    from ..._compute.driver import Driver
    from .lock import Lock

# Django's own `get_or_set` never waits, and web servers end a request after about 30 s.
_TAKEOVER_SECONDS: Final = 10.0
# Stands for the key in a call of KEY_FUNCTION, to find out what that puts around it.
_PLACEHOLDER: Final = "\0"
_MISSED: Final = object()


def _sync_method(build_call: Callable[..., Call]) -> Callable[..., Any]:
    """Turn a function that builds a `Call` into a method that runs it."""

    @functools.wraps(build_call)
    def method(self: Cache, *args: Any, **kwargs: Any) -> Any:
        return self._run(build_call(self, *args, **kwargs), args[0] if args else kwargs.get("key"))

    return method


def _async_method(sync_method: Callable[..., Any]) -> Callable[..., Coroutine[Any, Any, Any]]:
    """Return the async version of a method that `_sync_method` made."""
    build_call: Callable[..., Call] = sync_method.__wrapped__  # type: ignore[attr-defined]

    @functools.wraps(build_call)
    async def method(self: Cache, *args: Any, **kwargs: Any) -> Any:
        return await self._run_async(build_call(self, *args, **kwargs), args[0] if args else kwargs.get("key"))

    return method


class Cache(BaseCache):
    """A cache backend, configured by Django's CACHES setting.

    LOCATION: what `Cache.from_url` takes, a list of server URLs, "local:NAME" for `Cache.local`, or a plain name for an
    in-process cache of 64 MiB. OPTIONS, in any letter case: arguments of `Cache.connect`, `Cache.local` or `Cache`, and
    the usual options of django-redis and of Django's Redis backend. TIMEOUT, KEY_PREFIX, VERSION and KEY_FUNCTION work
    as in Django. Values on a network are signed with a key derived from SECRET_KEY, unless OPTIONS say otherwise.
    The option `track_transactions` is True, or the `lag` in seconds: see `track_transactions`.

    A `set` or `add` after a miss stores nothing if another request has deleted the key since that miss. The option
    `guard_sets=False` turns that off.

    While the cache is unavailable, reads miss and writes are skipped. Calls for sessions wait up to 8 seconds instead,
    and then raise CacheError. So do all calls but those for pages and computed results, in the entry that holds the
    sessions or with IGNORE_EXCEPTIONS=False. `failures` counts failed calls by error type.
    `clear()` clears the whole LOCATION.

    Raises ImproperlyConfigured for an invalid LOCATION or option.
    """

    def __init__(self, location: str | Iterable[str], params: dict[str, Any]) -> None:
        super().__init__(with_parsed_timeout(params))
        self._shared = shared_cache(location, params.get("OPTIONS", {}))
        self._is_strict = is_strict_entry(location, params)
        wrap_session_engine()
        self._reverse_key_function = params.get("REVERSE_KEY_FUNCTION")
        self.failures = self._shared.failures
        methods = ("make_key", "validate_key", "make_and_validate_key")
        self._has_own_keys = any(getattr(type(self), name) is not getattr(Cache, name) for name in methods)
        self._guards_sets = guards_sets(params.get("OPTIONS", {}))
        self._blocking: operations.Blocking | None = None
        if isinstance(self._shared, TrackedShared):
            watch_connections()

    @property
    def cache(self) -> _core.Cache[Any]:
        """The underlying `Cache`, for `stats()`, `serve()` or `memoize`. Its keys are the results of `make_key`.

        It does not apply KEY_FUNCTION itself. `memoize` and `get_or_compute` log a warning if a key bypasses that.
        """
        cache = self._shared.cache()
        if self._has_key_function():
            expect_made_keys(cache)
        return cache

    @property
    def _operations(self) -> Any:
        return guarded if self._guards_sets else operations

    def _has_key_function(self) -> bool:
        return self.key_func is not default_key_func or getattr(self.make_key, "__func__", None) is not Cache.make_key

    def make_key(self, key: str, version: int | None = None) -> str:
        return record(BaseCache.make_key(self, key, version))

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if cls.make_key is not Cache.make_key and inspect.isfunction(inspect.getattr_static(cls, "make_key")):
            cls.make_key = recording(cls.make_key)  # type: ignore[method-assign]

    # ---- running a call

    def _run(self, call: Call, key: object = None, first: Failure | None = None) -> Any:
        """Run a call. key: the caller's key, if the call has only one. It decides what an outage does."""
        raises = is_strict(key, by_default=self._is_strict)
        if first is not None and not raises:
            return self._fall_back(call, first.error, raises=False)
        try:
            if (cache := self._blocking) is None:
                cache = self._blocking = operations.Blocking(self._shared.cache())
            return run_sync(run_strictly(cache, call, key, first) if raises else call.operation(cache, *call.args))
        except CacheError as error:
            return self._fall_back(call, error, raises=raises)

    async def _run_async(self, call: Call, key: object = None, first: Failure | None = None) -> Any:
        raises = is_strict(key, by_default=self._is_strict)
        if first is not None and not raises:
            return self._fall_back(call, first.error, raises=False)
        try:
            cache = self._shared.async_cache or await self._open_async_cache()
            return await (run_strictly(cache, call, key, first) if raises else call.operation(cache, *call.args))
        except SynchronousOnlyOperation:
            # Pickling a queryset queries the database.
            return await sync_to_async(self._run, thread_sensitive=True)(call, key)
        except CacheError as error:
            return self._fall_back(call, error, raises=raises)

    def _write(self, write: direct.Write, key: object, *args: Any) -> Any:
        """Make a write directly, and run what is left of it. key: see `_run`. args: those of its operation."""
        result = direct.UNTRIED
        first = None
        # Tracking changes the class of a cache.
        if type(cache := self._shared.open_cache) is _core.Cache:
            began = time.monotonic()
            try:
                result = write.blocking(cache, self._guards_sets, *args)
            except ValueTooLargeError:
                # The operation of a put removes the old value.
                pass
            except CacheError as error:
                first = Failure(began, error)
        if result is direct.UNTRIED:
            result = Call(getattr(self._operations, write.operation), args, write.fallback)
        return self._run(result, key, first) if type(result) is Call else result

    async def _write_async(self, write: direct.Write, key: object, *args: Any) -> Any:
        result = direct.UNTRIED
        first = None
        tasks = self._shared.async_cache
        if tasks is not None and tasks._drivers is not None and type(tasks.cache) is _core.Cache:
            began = time.monotonic()
            try:
                result = await write.awaited(tasks._drivers.current().call, tasks.cache, self._guards_sets, *args)
            except SynchronousOnlyOperation:
                # Pickling a queryset queries the database.
                return await sync_to_async(self._write, thread_sensitive=True)(write, key, *args)
            except ValueTooLargeError:
                pass
            except CacheError as error:
                first = Failure(began, error)
        if result is direct.UNTRIED:
            result = Call(getattr(self._operations, write.operation), args, write.fallback)
        return await self._run_async(result, key, first) if type(result) is Call else result

    async def _open_async_cache(self) -> AsyncCache[Any]:
        # Creating the cache may block.
        return await asyncio.to_thread(self._shared.open_async_cache)

    def _fall_back(self, call: Call, error: CacheError, *, raises: bool) -> Any:
        if isinstance(error, SerializationError):
            # A value that cannot be pickled is the caller's mistake.
            raise error.__cause__ or error
        self._shared.record_failure(error)
        if raises:
            raise error
        return call.fallback

    def _key_start(self, version: int | None) -> str | None:
        """Return what `make_key` puts before a key, or None if the site makes or validates keys in its own way."""
        if self.key_func is not default_key_func or self._has_own_keys or "make_key" in self.__dict__:
            return None
        return f"{self.key_prefix}:{self.version if version is None else version}:"

    def make_and_validate_key(self, key: str, version: int | None = None) -> str:
        # A fast path for valid keys, which takes a tenth of the time of Django's check.
        start = self._key_start(version)
        if start is not None and type(key) is str:
            full_key = start + key
            if len(full_key) <= MEMCACHE_MAX_KEY_LENGTH and _has_plain_characters(full_key):
                return full_key
        full_key = self.make_key(key, version=version)
        self.validate_key(full_key)
        return full_key

    def validate_key(self, key: str) -> None:
        if not (len(key) <= MEMCACHE_MAX_KEY_LENGTH and _has_plain_characters(key)):
            super().validate_key(key)

    def _ttl(self, timeout: Any) -> float:
        """Convert a timeout to a TTL in seconds. 0 or less means that the value must not be stored."""
        given = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return given if type(given) is int and given <= TTL_MAX_SECONDS else as_ttl(given)

    # ---- Django's methods

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        full_key = self.make_and_validate_key(key, version=version)
        if (value := self._read(full_key)) is not _MISSED:
            return self._note_read(full_key, value, default) if _recent.has_misses() else value
        if is_strict(key, by_default=self._is_strict):
            value = self._run(Call(get_after_miss, (full_key, _MISSED)), key)
        return self._note_read(full_key, value, default)

    async def aget(self, key: str, default: Any = None, version: int | None = None) -> Any:
        full_key = self.make_and_validate_key(key, version=version)
        if (value := await self._read_async(full_key)) is not _MISSED:
            return self._note_read(full_key, value, default) if _recent.has_misses() else value
        if is_strict(key, by_default=self._is_strict):
            value = await self._run_async(Call(get_after_miss, (full_key, _MISSED)), key)
        return self._note_read(full_key, value, default)

    def _note_read(self, full_key: str, value: Any, default: Any) -> Any:
        """Record a hit or a miss for guarded sets, and return the result of `get`."""
        if self._guards_sets and (cache := self._shared.open_cache) is not None:
            _recent.note_read(cache, (), full_key, is_found=value is not _MISSED)
        return default if value is _MISSED else value

    def _forget_miss(self, full_key: str) -> None:
        if (cache := self._shared.open_cache) is not None:
            _recent.forget_miss(cache, full_key)

    def _read(self, full_key: str) -> Any:
        """Return a key's value, or `_MISSED` after a miss or a failure."""
        try:
            return self._shared.cache().get(full_key, _MISSED)[0]
        except CacheError as error:
            self._shared.record_failure(error)
            return _MISSED

    async def _read_async(self, full_key: str) -> Any:
        try:
            cache = self._shared.async_cache or await self._open_async_cache()
            return (await cache.get(full_key, _MISSED))[0]
        except SynchronousOnlyOperation:
            # Unpickling may query the database.
            return await sync_to_async(self._read, thread_sensitive=True)(full_key)
        except CacheError as error:
            self._shared.record_failure(error)
            return _MISSED

    @_sync_method
    def has_key(self, key: str, version: int | None = None) -> Call:
        return Call(self._operations.has_key, (self.make_and_validate_key(key, version=version),))

    def set(
        self,
        key: str,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        nx: bool = False,
        xx: bool = False,
    ) -> Any:
        """Store a value, and return whether it was stored. nx: only if the key is absent. xx: only if it is present."""
        if xx:
            return self._run(self._replace(key, value, timeout, version, nx), key)
        full_key = self.make_and_validate_key(key, version=version)
        return self._write(direct.ADD if nx else direct.PUT, key, full_key, _SerializedOnce(value), self._ttl(timeout))

    async def aset(
        self,
        key: str,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        nx: bool = False,
        xx: bool = False,
    ) -> Any:
        """See `set`."""
        if xx:
            return await self._run_async(self._replace(key, value, timeout, version, nx), key)
        full_key = self.make_and_validate_key(key, version=version)
        return await self._write_async(
            direct.ADD if nx else direct.PUT, key, full_key, _SerializedOnce(value), self._ttl(timeout)
        )

    def _replace(self, key: str, value: Any, timeout: Any, version: int | None, nx: bool) -> Call:
        if nx:
            raise ValueError("nx and xx exclude each other; nothing was stored")
        full_key = self.make_and_validate_key(key, version=version)
        return Call(self._operations.replace, (full_key, _SerializedOnce(value), self._ttl(timeout)))

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        return self._write(
            direct.ADD,
            key,
            self.make_and_validate_key(key, version=version),
            _SerializedOnce(value),
            self._ttl(timeout),
        )

    async def aadd(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        full_key = self.make_and_validate_key(key, version=version)
        return await self._write_async(direct.ADD, key, full_key, _SerializedOnce(value), self._ttl(timeout))

    @_sync_method
    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Call:
        return Call(self._operations.touch, (self.make_and_validate_key(key, version=version), self._ttl(timeout)))

    def delete(self, key: str, version: int | None = None) -> Any:
        return self._write(direct.DELETE, key, self.make_and_validate_key(key, version=version))

    async def adelete(self, key: str, version: int | None = None) -> Any:
        return await self._write_async(direct.DELETE, key, self.make_and_validate_key(key, version=version))

    @_sync_method
    def get_many(self, keys: Iterable[str], version: int | None = None) -> Call:
        return Call(self._operations.get_many, (self._names(keys, version),), {})

    @_sync_method
    def set_many(self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Call:
        names = self._names(data, version)
        items = {full_key: data[key] for full_key, key in names.items()}
        return Call(self._operations.put_many, (items, names, self._ttl(timeout)), list(data))

    @_sync_method
    def delete_many(self, keys: Iterable[str], version: int | None = None) -> Call:
        """Delete keys, and return how many were present. As in Django, the result is None without keys."""
        return Call(self._operations.delete_many, (self._names(keys, version),), 0)

    def _names(self, keys: Iterable[str], version: int | None) -> dict[str, str]:
        """Return the keys by their full keys."""
        keys = list(keys)
        start = self._key_start(version)
        if start is not None and {*map(type, keys)} == {str}:
            is_short = len(start) + max(map(len, keys)) <= MEMCACHE_MAX_KEY_LENGTH
            if is_short and _has_plain_characters(start + "".join(keys)):
                return {start + key: key for key in keys}
        return {self.make_and_validate_key(key, version=version): key for key in keys}

    @_sync_method
    def clear(self) -> Call:
        return Call(operations.clear, (), None)

    def close(self, **kwargs: Any) -> None:
        """Django calls this at the end of a request. The next one starts without its misses. Connections stay open."""
        _recent.reset()

    def incr(self, key: str, delta: int = 1, version: int | None = None, *, ignore_key_check: bool = False) -> int:
        """Add to a number atomically, keeping its TTL. Raises ValueError if it is absent, unless `ignore_key_check`."""
        full_key = self.make_and_validate_key(key, version=version)
        return _require_found(key, self._write(direct.INCR, None, full_key, delta, ignore_key_check))

    async def aincr(
        self, key: str, delta: int = 1, version: int | None = None, *, ignore_key_check: bool = False
    ) -> int:
        """See `incr`."""
        full_key = self.make_and_validate_key(key, version=version)
        return _require_found(key, await self._write_async(direct.INCR, None, full_key, delta, ignore_key_check))

    def incr_version(self, key: str, delta: int = 1, version: int | None = None) -> int:
        """Move a value and its TTL to another version, and return that. Raises ValueError if it is absent."""
        call, new_version = self._incr_version(key, delta, version)
        return _require_found(key, new_version if self._run(call) else None)

    async def aincr_version(self, key: str, delta: int = 1, version: int | None = None) -> int:
        """See `incr_version`."""
        call, new_version = self._incr_version(key, delta, version)
        return _require_found(key, new_version if await self._run_async(call) else None)

    def _incr_version(self, key: str, delta: int, version: int | None) -> tuple[Call, int]:
        old = self.version if version is None else version
        keys = self.make_and_validate_key(key, version=old), self.make_key(key, version=old + delta)
        return Call(self._operations.rename, keys), old + delta

    def get_or_set(self, key: str, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        """Like Django's. A callable `default` has stampede protection: concurrent misses of one key call it once."""
        full_key = self.make_and_validate_key(key, version=version)
        ttl = self._ttl(timeout)
        self._forget_miss(full_key)
        if not callable(default) and _is_constant(default):
            return self._run(Call(operations.get_or_add, (full_key, default, ttl), default), key)
        factory = default if callable(default) else lambda: default
        try:
            cache = self._shared.cache()
        except CacheError as error:
            self._shared.record_failure(error)
            return factory()
        if ttl <= 0 or (type(cache) is not _core.Cache and own_put(cache, full_key)):
            found = self._read(full_key)
            return factory() if found is _MISSED else found
        found = cache._find_fresh(full_key, ttl, None, None, None)
        if type(found) is _NoHit and type(ttl) in (int, float) and isinstance(full_key, str):
            found = cache._lead_miss(full_key, factory, found, recipe_of(cache, ttl, _TAKEOVER_SECONDS))
        if type(found) is not _NoHit:
            return found
        return run_sync(_compute(SyncDriver(cache), full_key, factory, found, ttl))

    async def aget_or_set(
        self, key: str, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """See `get_or_set`. `default` may also be a coroutine function."""
        full_key = self.make_and_validate_key(key, version=version)
        ttl = self._ttl(timeout)
        self._forget_miss(full_key)
        if not callable(default) and _is_constant(default):
            return await self._run_async(Call(operations.get_or_add, (full_key, default, ttl), default), key)
        if self._needs_read_through(full_key, ttl):
            # The cache is open, so this does not block.
            self._shared.open_async_cache()
        elif (found := await self._read_async(full_key)) is not _MISSED:
            return found

        cache = self._shared.async_cache
        factory = default if callable(default) else lambda: default
        if ttl <= 0 or cache is None:
            value = factory()
            return await value if inspect.isawaitable(value) else value
        found = cache.cache._find_fresh(full_key, ttl, None, None, None)
        if type(found) is not _NoHit:
            return found
        return await run_async(_compute(cache._driver(), full_key, factory, found, ttl))

    def _needs_read_through(self, full_key: str, ttl: float) -> bool:
        """Return whether a plain read will not do: a transaction has written, or a computation must learn of it."""
        cache = self._shared.open_cache
        if ttl <= 0 or cache is None:
            return False
        return (has_written(cache) or inheriting(cache) is not None) and not own_put(cache, full_key)

    # ---- the extensions of django-redis

    @_sync_method
    def ttl(self, key: str, version: int | None = None) -> Call:
        """Return the remaining whole seconds: None without an expiry, and 0 for an absent key."""
        return Call(operations.remaining_seconds, (self.make_and_validate_key(key, version=version),), 0)

    @_sync_method
    def pttl(self, key: str, version: int | None = None) -> Call:
        """Like `ttl`, in milliseconds."""
        return Call(operations.remaining_ms, (self.make_and_validate_key(key, version=version),), 0)

    @_sync_method
    def persist(self, key: str, version: int | None = None) -> Call:
        """Remove a key's TTL. Returns whether it had one."""
        return Call(operations.persist, (self.make_and_validate_key(key, version=version),))

    def expire(self, key: str, timeout: Any, version: int | None = None) -> bool:
        """Set a key's TTL, in seconds or as a timedelta. Returns whether the key is present."""
        return self.touch(key, timeout, version)

    def pexpire(self, key: str, timeout: Any, version: int | None = None) -> bool:
        """Like `expire`, in milliseconds."""
        return self.touch(key, timeout / 1000 if isinstance(timeout, int | float) else timeout, version)

    def expire_at(self, key: str, when: float | datetime, version: int | None = None) -> bool:
        """Like `expire`, with a datetime or a Unix time in seconds."""
        return self.touch(key, (when.timestamp() if isinstance(when, datetime) else when) - time.time(), version)

    def pexpire_at(self, key: str, when: float | datetime, version: int | None = None) -> bool:
        """Like `expire_at`, in milliseconds."""
        return self.expire_at(key, when if isinstance(when, datetime) else when / 1000, version)

    def keys(self, search: str, version: int | None = None) -> list[str]:
        """Return the keys that match a Redis glob pattern. It scans the whole cache, and reads the matching values."""
        return list(self.iter_keys(search, version=version))

    def iter_keys(self, search: str, itersize: int | None = None, *, version: int | None = None) -> Iterator[str]:
        """Like `keys`, lazily. itersize is accepted for django-redis, and has no effect."""
        reverse = self._reverse_key_function
        reverse = import_string(reverse) if isinstance(reverse, str) else reverse
        head, _, tail = self.make_key(_PLACEHOLDER, version=version).partition(_PLACEHOLDER)
        for batch in scan(self._shared, self._matcher(search, version, self.key_prefix), is_strict=self._is_strict):
            for key in self._run(Call(operations.present, (batch,), ())):
                yield reverse(key) if reverse else key.removeprefix(head).removesuffix(tail)

    def delete_pattern(
        self, pattern: str, version: int | None = None, prefix: str | None = None, *, itersize: int | None = None
    ) -> int:
        """Delete the keys that `keys` would find, and return their number. prefix: replaces KEY_PREFIX."""
        matches = self._matcher(pattern, version, self.key_prefix if prefix is None else prefix)

        def delete(keys: list[str]) -> Any:
            return self._run(Call(self._operations.delete_many, (keys,), 0))

        return delete_matching(self._shared, matches, delete, is_strict=self._is_strict)

    def _matcher(self, pattern: str, version: int | None, prefix: str) -> Callable[[str], object]:
        """Return a function that tests a full key against a glob pattern."""
        full_pattern = self.key_func(pattern, escape(prefix), self.version if version is None else version)
        return compile_pattern(full_pattern).fullmatch

    def lock(
        self,
        key: str,
        version: int | None = None,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        *,
        thread_local: bool = True,
    ) -> Lock:
        """Return a lock with the semantics of redis-py's; see `Lock`. Raises NotImplementedError on a fleet."""
        # It imports redis-py if that is installed, which is slow.
        from .lock import Lock

        self._cache_for_locks()
        return Lock(
            self._cache_for_locks,
            self.make_and_validate_key(key, version=version),
            timeout=timeout,
            sleep=sleep,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
        )

    def _cache_for_locks(self) -> _core.Cache[Any]:
        if self._shared.is_fleet():
            raise NotImplementedError(
                "lock() is not supported on a fleet, where two servers could each grant the lock; no lock was taken. "
                "Add an entry to CACHES with a single server, Sentinel or a Cluster, and take locks there"
            )
        return self._shared.cache()


def _has_plain_characters(key: str) -> bool:
    return key.isascii() and key.isprintable() and " " not in key


def _is_constant(default: Any) -> bool:
    """Return whether a default that is not callable is a plain value. Querysets and rows count as computed results."""
    if inspect.isawaitable(default):
        return False
    return not may_hold([default], lambda part: isinstance(part, Model | QuerySet | RawQuerySet))


def _require_found(key: str, result: int | None) -> int:
    if result is None:
        raise ValueError(f"Key {key!r} not found")
    return result


def _compute(
    driver: Driver, key: str, factory: Callable[[], Any], no_hit: _NoHit, ttl: float
) -> Coroutine[Any, Any, Any]:
    """Continue as `get_or_compute` does after a miss, but with an earlier takeover."""
    return resume(driver, key, factory, no_hit, {"ttl": ttl}, takeover=_TAKEOVER_SECONDS)


for _name in ("has_key", "touch", "get_many", "set_many", "delete_many", "clear"):
    setattr(Cache, f"a{_name}", _async_method(getattr(Cache, _name)))
