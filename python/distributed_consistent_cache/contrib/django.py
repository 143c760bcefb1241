"""A Django cache backend.

    CACHES = {"default": {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "LOCATION": "local:shop"}}

Most methods describe their operation as a `_Call`. `set` runs it on the `Cache`, and `aset` on the `AsyncCache`.
"""

from __future__ import annotations

import asyncio
import functools
import math
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, MEMCACHE_MAX_KEY_LENGTH, BaseCache
from django.core.exceptions import SynchronousOnlyOperation

from .._core import CacheError
from ._shared import Shared, signing_keys, wants_key

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable, Mapping

# Options of other backends that do not apply, since this cache is bounded by bytes.
_IGNORED_OPTIONS: Final = {"MAX_ENTRIES", "CULL_FREQUENCY"}
# Marks a call that the cache failed.
_UNKNOWN: Final = object()


class _Call(NamedTuple):
    """A call to make on a `Cache` or an `AsyncCache`."""

    operation: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    # fallback: the result if the cache fails. then: converts the cache's result into Django's.
    fallback: Any = None
    then: Callable[[Any], Any] | None = None


def _discard(_: object) -> None:
    """Drop the cache's result, for Django methods that return None."""


def _sync_method(build_call: Callable[..., _Call]) -> Callable[..., Any]:
    """Turn a function that builds a `_Call` into a method that runs it."""

    @functools.wraps(build_call)
    def method(self: Cache, *args: Any, **kwargs: Any) -> Any:
        return self._run(build_call(self, *args, **kwargs))

    return method


def _async_method(sync_method: Callable[..., Any]) -> Callable[..., Coroutine[Any, Any, Any]]:
    """Return the async version of a method that `_sync_method` made."""
    build_call: Callable[..., _Call] = sync_method.__wrapped__  # type: ignore[attr-defined]

    @functools.wraps(build_call)
    async def method(self: Cache, *args: Any, **kwargs: Any) -> Any:
        return await self._run_async(build_call(self, *args, **kwargs))

    return method


class Cache(BaseCache):
    """A cache backend, configured by Django's CACHES setting.

    LOCATION: "valkey://host,valkey://other" for servers, "local:NAME" for a server shared by the workers of this host,
    or any other name for an in-process cache of 64 MiB. OPTIONS: arguments of `Cache.connect`, `Cache.local` or
    `Cache`. TIMEOUT, KEY_PREFIX, VERSION and KEY_FUNCTION work as in Django. Values on a network are signed with a key
    derived from SECRET_KEY, unless OPTIONS say otherwise.

    While the cache is unavailable, reads miss and writes are dropped. `failures` counts such calls by error type.
    `clear()` clears the whole LOCATION.
    """

    def __init__(self, location: str | Iterable[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        options = {name: value for name, value in params.get("OPTIONS", {}).items() if name not in _IGNORED_OPTIONS}
        if wants_key(location, options):
            options["signing_key"] = signing_keys((settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS))
        self._shared = Shared.of(location, options)
        self.failures = self._shared.failures

    # ---- running a call

    def _run(self, call: _Call) -> Any:
        answer = self._shared.call(call.operation, *call.args, fallback=_UNKNOWN, **call.kwargs)
        if answer is _UNKNOWN:
            return call.fallback
        return answer if call.then is None else call.then(answer)

    async def _run_async(self, call: _Call) -> Any:
        try:
            # Creating the cache may block.
            cache = self._shared.async_cache() or await asyncio.to_thread(self._shared.open_async_cache)
            answer = await getattr(cache, call.operation)(*call.args, **call.kwargs)
        except SynchronousOnlyOperation:
            # Pickling a queryset queries the database.
            return await sync_to_async(self._run, thread_sensitive=True)(call)
        except CacheError as error:
            remove = self._shared.handle_error(call.operation, error)
        else:
            return answer if call.then is None else call.then(answer)
        if remove is not None:
            await self._run_async(_Call(remove, call.args[:1], {}))
        return call.fallback

    # ---- single operations

    def validate_key(self, key: str) -> None:
        # A fast path for valid keys, which takes a tenth of the time of Django's check.
        if not (len(key) <= MEMCACHE_MAX_KEY_LENGTH and key.isascii() and key.isprintable() and " " not in key):
            super().validate_key(key)

    def _ttl(self, timeout: Any) -> float:
        """Convert a timeout to a TTL in seconds. 0 or less means that the value must not be stored."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return math.inf if timeout is None else timeout

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        key = self.make_and_validate_key(key, version=version)
        try:
            return self._shared.cache().get(key, default)[0]
        except CacheError as error:
            self._shared.record_failure(error)
            return default

    async def aget(self, key: str, default: Any = None, version: int | None = None) -> Any:
        key = self.make_and_validate_key(key, version=version)
        return await self._run_async(_Call("get", (key, default), {}, default, lambda found: found[0]))

    @_sync_method
    def has_key(self, key: str, version: int | None = None) -> _Call:
        return _Call("ttl", (self.make_and_validate_key(key, version=version),), {}, False, lambda ttl: ttl != -1)

    @_sync_method
    def set(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> _Call:
        key, ttl = self.make_and_validate_key(key, version=version), self._ttl(timeout)
        if ttl > 0:
            return _Call("put", (key, value), {"ttl": ttl}, None, _discard)
        return _Call("remove", (key,), {}, None, _discard)

    @_sync_method
    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> _Call:
        key, ttl = self.make_and_validate_key(key, version=version), self._ttl(timeout)
        if ttl > 0:
            return _Call("add", (key, value), {"ttl": ttl}, False)
        return _Call("ttl", (key,), {}, False, lambda ttl: ttl == -1)

    @_sync_method
    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> _Call:
        key, ttl = self.make_and_validate_key(key, version=version), self._ttl(timeout)
        return _Call("touch", (key, ttl), {}, False) if ttl > 0 else _Call("remove", (key,), {}, False)

    @_sync_method
    def delete(self, key: str, version: int | None = None) -> _Call:
        return _Call("remove", (self.make_and_validate_key(key, version=version),), {}, False)

    @_sync_method
    def get_many(self, keys: Iterable[str], version: int | None = None) -> _Call:
        names = {self.make_and_validate_key(key, version=version): key for key in keys}

        def values(found: dict[str, tuple[Any, int]]) -> dict[str, Any]:
            return {names[key]: value for key, (value, _) in found.items()}

        return _Call("get_many", (names,), {"on_error": "skip"}, {}, values)

    @_sync_method
    def set_many(self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> _Call:
        names, ttl = {self.make_and_validate_key(key, version=version): key for key in data}, self._ttl(timeout)
        if ttl <= 0:
            return _Call("remove_many", (names,), {}, list(data), lambda _: [])
        items = {made: data[key] for made, key in names.items()}
        # Django expects the keys that were not stored.
        return _Call("put_many", (items,), {"ttl": ttl}, list(data), lambda older: [names[key] for key in older])

    @_sync_method
    def delete_many(self, keys: Iterable[str], version: int | None = None) -> _Call:
        made = [self.make_and_validate_key(key, version=version) for key in keys]
        return _Call("remove_many", (made,), {}, None, _discard)

    @_sync_method
    def clear(self) -> _Call:
        return _Call("clear", (), {})

    # ---- operations with several steps

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        total = self._run(self._incr(key, delta, version)) if self.has_key(key, version=version) else None
        return self._found(key, total)

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        is_there = await self.ahas_key(key, version=version)
        return self._found(key, await self._run_async(self._incr(key, delta, version)) if is_there else None)

    def _incr(self, key: str, delta: int, version: int | None) -> _Call:
        return _Call("incr", (self.make_key(key, version=version), delta), {})

    @staticmethod
    def _found(key: str, total: int | None) -> int:
        if total is None:
            raise ValueError(f"Key {key!r} not found")
        return total

    def get_or_set(self, key: str, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        """Like Django's, with stampede protection: concurrent misses of one key call `default` once."""
        made, ttl = self.make_and_validate_key(key, version=version), self._ttl(timeout)
        factory = default if callable(default) else lambda: default
        try:
            cache = self._shared.cache()
        except CacheError as error:
            self._shared.record_failure(error)
            return factory()
        if ttl <= 0:
            found = self.get(key, self._missing_key, version=version)
            return factory() if found is self._missing_key else found
        return cache.get_or_compute(made, factory, ttl=ttl)

    async def aget_or_set(
        self, key: str, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """See `get_or_set`."""
        made, ttl = self.make_and_validate_key(key, version=version), self._ttl(timeout)
        factory = default if callable(default) else lambda: default
        found = await self.aget(key, self._missing_key, version=version)
        cache = self._shared.async_cache()
        if found is not self._missing_key:
            return found
        if ttl <= 0 or cache is None:
            return factory()
        return await cache.get_or_compute(made, factory, ttl=ttl)


for _name in ("has_key", "set", "add", "touch", "delete", "get_many", "set_many", "delete_many", "clear"):
    setattr(Cache, f"a{_name}", _async_method(getattr(Cache, _name)))
