"""The backend that a site runs while it moves from django-redis or Django's Redis backend to this cache.

  workers of the old backend  <->  `Migration`, before the switch: uses the old cache, and copies writes to the new
                                   `manage.py dccache_migrate` copies all entries, and switches
  workers of `Cache`          <->  `Migration`, after the switch: uses the new cache, and copies writes to the old

`<->` joins the workers that run side by side during a deploy.

Invariant: such workers read from the same cache, and write to it first. So none misses a login or a delete of another.
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING, Any, Final, NoReturn

from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends.base import BaseCache, default_key_func

from ..._base.options import lower_case
from ..._core import CacheError
from ._backend import Cache
from ._mirror import NewStore, OldStore, copy_key
from ._overrides import in_thread
from ._patterns import escape
from ._settings import SettingsError, TrackedShared, with_parsed_timeout

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

_LOG: Final = logging.getLogger("distributed_consistent_cache")
# Other processes learn of a clear within 2 s.
_CLEAR_SECONDS: Final = 2.5

# Whether each entry had switched to the new cache at the last check. Used while the old server, which stores that, is
# down. It is global because Django creates a backend for each thread.
_was_switched: dict[tuple[str, str], bool] = {}


# The next two functions build the methods of `Migration`. Those must be plain functions: from Django 6.1 on, an async
# method reads the `__func__` of its sync form.
def _reading(name: str) -> Callable[..., Any]:
    def read(self: Migration, /, *args: Any, **kwargs: Any) -> Any:
        return getattr(self._new if self._is_switched() else self._old, name)(*args, **kwargs)

    return read


def _writing(name: str, version_at: int) -> Callable[..., Any]:
    """Return a method that writes one key. version_at: the position of `version` among its other arguments."""

    def write(self: Migration, /, key: str, *args: Any, **kwargs: Any) -> Any:
        full_key = self._new.make_key(key, _version_argument(version_at, args, kwargs))
        return self._write(lambda backend: getattr(backend, name)(key, *args, **kwargs), [full_key])

    return write


class Migration(BaseCache):
    """A cache backend that moves a running site to `Cache` without losing sessions, counters or invalidations.

    It takes the settings of `Cache`, and FROM: the alias of the old entry of CACHES, which uses django-redis or
    Django's Redis backend. Calls go to the old cache until `manage.py dccache_migrate` has copied its entries, and then
    to the new one. Each write is copied to the other cache. If that fails, a warning is logged.

    Several aliases may have the same FROM, and each gets all of its keys. Add them, and SESSION_CACHE_ALIAS, in the
    first deploy. django-redis's `ShardClient` is not supported. `dccache_migrate` clears the new cache before it
    copies.

    A read takes one more round trip, and a write three or four more. There is no `cache` attribute, and `clear()` still
    flushes the old database. `get_redis_connection` returns the old client, whose own keys are not copied.

    A copied result is not invalidated with the results that it used. Keep deleting it yourself until it has expired.

    Raises ImproperlyConfigured if FROM names no such entry, if the two entries make different keys, if the new cache
    is private to each process, and with `track_transactions`.
    """

    def __init__(self, location: str | Iterable[str], params: dict[str, Any]) -> None:
        super().__init__(with_parsed_timeout(params))
        self._alias = params.get("FROM", "")
        self._new = Cache(location, params)
        self._old = _old_backend(self._alias)
        self._prefix = str(lower_case(params.get("OPTIONS", {})).get("prefix", "dcc:"))

        problem = f"the entry of CACHES that migrates from {self._alias!r} is invalid"
        if _makes_own_keys(self) and not _makes_own_keys(self._old):
            raise SettingsError(f"{problem}: only its class makes its own keys. Add that code after the migration")
        if not _makes_own_keys(self._old) and _key_settings(self) != _key_settings(self._old):
            raise SettingsError(f"{problem}: give it the KEY_PREFIX, VERSION and KEY_FUNCTION of that entry")
        if not self._new._shared.is_multiprocess:
            raise SettingsError(f"{problem}: its cache is private to each process. Set LOCATION to a server")
        if isinstance(self._new._shared, TrackedShared):
            raise SettingsError(f"{problem}: turn on track_transactions only after the migration")

        try:
            self._old_store = OldStore(self._old)
        except (AttributeError, NotImplementedError) as error:
            raise SettingsError(
                f"{problem}: FROM must name an entry of django-redis or of Django's Redis backend, without sharding"
            ) from error

        # redis-py is optional, but the old backend needs it.
        from redis import RedisError

        self._errors = (CacheError, RedisError)
        # Entries are copied under their full keys, so both caches must use the old backend's `make_key`.
        self._new.make_key = self._old_store.make_key  # type: ignore[method-assign]
        # `_sessions.py` reads this too.
        self._ignores_exceptions = self._new._ignores_exceptions

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        # A site may choose its tenant by assigning `cache.key_prefix`.
        if name in {"key_prefix", "version", "key_func", "default_timeout"} and hasattr(self, "_old"):
            setattr(self._old, name, value)
            setattr(self._new, name, value)

    @property
    def cache(self) -> NoReturn:
        """Raises AttributeError: a direct call would bypass the old cache."""
        raise AttributeError(
            "the backend Migration has no `cache`, because direct calls would not reach the old cache. "
            "Run `manage.py dccache_migrate`, and change BACKEND from Migration to Cache first"
        )

    @property
    def client(self) -> Any:
        """The client of the old entry, if that uses django-redis: the application's own keys are not copied."""
        return getattr(self._old, "client", None) or self._new.client

    def _is_switched(self) -> bool:
        switch = self._alias, self._prefix
        try:
            is_switched = _was_switched[switch] = self._old_store.is_switched(self._prefix)
        except self._errors:
            return _was_switched.get(switch, False)
        return is_switched

    def _write(self, call: Callable[[Any], Any], keys: Iterable[str]) -> Any:
        """Run a call on the current backend, and copy these full keys to the other."""
        is_switched = self._is_switched()
        result = call(self._new if is_switched else self._old)
        for key in keys:
            self._copy(key, is_switched=is_switched)
        return result

    def _copy(self, key: str, *, is_switched: bool) -> None:
        try:
            old = self._old_store
            new = NewStore(self._new._shared.cache())
            source = new if is_switched else old
            target = old if is_switched else new
            copy_key(source, target, key)
        except self._errors as error:
            _LOG.warning(
                "a write was not copied to the %s cache, which may have an older value: %s",
                "old" if is_switched else "new",
                error,
            )

    get = _reading("get")
    get_many = _reading("get_many")
    has_key = _reading("has_key")
    ttl = _reading("ttl")
    pttl = _reading("pttl")
    keys = _reading("keys")
    iter_keys = _reading("iter_keys")
    lock = _reading("lock")

    set = _writing("set", 2)
    add = _writing("add", 2)
    touch = _writing("touch", 1)
    incr = _writing("incr", 1)
    decr = _writing("decr", 1)
    expire = _writing("expire", 1)
    pexpire = _writing("pexpire", 1)
    expire_at = _writing("expire_at", 1)
    pexpire_at = _writing("pexpire_at", 1)
    delete = _writing("delete", 0)
    persist = _writing("persist", 0)

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> Any:
        # Up to 6.0, Django's own is a get and a set, which would lose the counts of other workers.
        return await in_thread(self.incr, key, delta, version)

    def set_many(self, data: Mapping[str, Any], *args: Any, **kwargs: Any) -> Any:
        keys = [self._new.make_key(key, _version_argument(1, args, kwargs)) for key in data]
        return self._write(lambda backend: backend.set_many(data, *args, **kwargs), keys)

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> Any:
        keys = list(keys)
        full_keys = [self._new.make_key(key, version) for key in keys]
        return self._write(lambda backend: backend.delete_many(keys, version=version), full_keys)

    def incr_version(self, key: str, delta: int = 1, version: int | None = None) -> Any:
        old_version = self.version if version is None else version
        keys = self._new.make_key(key, old_version), self._new.make_key(key, old_version + delta)
        return self._write(lambda backend: backend.incr_version(key, delta, version), keys)

    def delete_pattern(self, *args: Any, **kwargs: Any) -> Any:
        deleted_from_old = self._old.delete_pattern(*args, **kwargs)
        deleted_from_new = self._new.delete_pattern(*args, **kwargs)
        return deleted_from_new if self._is_switched() else deleted_from_old

    def clear(self) -> None:
        try:
            self._old_store.clear()
        except self._errors:
            if not self._ignores_exceptions:
                raise
        self._new.clear()

    def close(self, **kwargs: Any) -> None:
        self._new.close(**kwargs)

    def _copy_all(self) -> int:
        # If the site's own code makes the keys, they need not begin with KEY_PREFIX, so all keys are scanned.
        has_default_keys = self.key_func is default_key_func and not _makes_own_keys(self._old)
        pattern = f"{escape(self.key_prefix)}:*" if has_default_keys else "*"
        new = NewStore(self._new._shared.cache())

        # The new cache may be in the same database, and its keys must not be copied. `read` skips its records, which
        # the old backend cannot decode. Its leases would decode as numbers, so skip those by name.
        keys = (key for key in self._old_store.scan(pattern) if not key.startswith(f"{self._prefix}~"))
        return sum(copy_key(self._old_store, new, key) for key in keys if self._old_store.read(key))


def switch(entries: Mapping[str, Migration]) -> dict[str, int]:
    """Copy and switch the entries that have not switched yet. Returns the number of copied keys for each alias."""
    pending = {alias: entry for alias, entry in entries.items() if not entry._old_store.is_switched(entry._prefix)}

    # Clear the new caches, which may hold values that workers of the old backend have deleted from the old cache only.
    # Entries of CACHES may share a cache, so clear all of them before the first copy.
    for entry in pending.values():
        entry._new._shared.cache().clear()
    if pending:
        time.sleep(_CLEAR_SECONDS)

    copied = {alias: entry._copy_all() for alias, entry in pending.items()}
    for entry in pending.values():
        entry._old_store.set_switched(entry._prefix, is_switched=True)
    return copied


def switch_back(entries: Iterable[Migration]) -> None:
    """Make the entries use their old caches again."""
    for entry in entries:
        entry._old_store.set_switched(entry._prefix, is_switched=False)


def _old_backend(alias: str) -> Any:
    if alias not in settings.CACHES or "FROM" in settings.CACHES[alias]:
        raise SettingsError(
            f"an entry of CACHES that uses Migration is invalid: its FROM is {alias!r}. "
            "Keep the old entry in CACHES under another alias, and set FROM to that"
        )
    return caches[alias]


def _key_settings(backend: BaseCache) -> tuple[object, ...]:
    return backend.key_prefix, backend.version, backend.key_func


def _makes_own_keys(backend: BaseCache) -> bool:
    """Return whether the class of a backend replaces a part of Django's keys."""
    names = ("make_key", "key_prefix", "version")
    return any(getattr(type(backend), name, None) is not getattr(BaseCache, name, None) for name in names)


def _version_argument(position: int, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    return args[position] if len(args) > position else kwargs.get("version")
