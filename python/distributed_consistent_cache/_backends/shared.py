"""One cache per process for each location in a framework's settings. Used by all integrations.

Settings are checked at once, and servers are first reached by a call. `Shared.call` turns cache errors into a fallback
result, and logs and counts them.
"""

from __future__ import annotations

import hmac
import logging
import math
import re
import threading
import time
import weakref
from collections import Counter
from datetime import timedelta
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, TypeAlias

from .. import AsyncCache, Cache, _core
from .._base.options import check_encoding, is_local_url, local_name, trim
from .._base.text import quoted, type_name
from .._compute.dependencies import disable_inheritance
from .._core import CacheError, SerializationError, ValueTooLargeError, _StallOps
from .._drivers.queues import counting
from .._from_url import local_query
from .._keys.tenants import Tenancy, use_tenancy
from .._operations.generations import unreadable_reporters
from .._runtime.green import holding
from . import locations as _locations
from .stalls import CALL_WAITS, Stalls
from .startup_checks import check_local, check_servers
from .tracked import track_with_location

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from .tracked_locations import Location

_LOG: Final = logging.getLogger("distributed_consistent_cache")
# How often a failed creation of the cache is retried, and how often each type of error is logged.
_INTERVAL_SECONDS: Final = 10.0
LOCAL: Final = "local:"
# Options that show that the user has decided how far to trust values from the network.
_READS_SAFELY: Final = {"signing_key", "serializer", "decode"}
# When a new value is too large, the old one must not stay. These operations remove it.
_REMOVE_OPERATIONS: Final = {"put": "remove", "put_many": "remove_many"}
# A location without a scheme that was probably meant to be shared: host:port, a path, a host name or a $VARIABLE.
_LOOKS_LIKE_ADDRESS: Final = re.compile(r"[:/.@$]|^\s*(localhost|redis|valkey|memcached)\s*$", re.IGNORECASE)
# The longest TTL that a cache accepts: 100 years.
TTL_MAX_SECONDS: Final = 100 * 365 * 86_400

Kind: TypeAlias = Literal["process", "host", "servers"]


def seconds_of(timeout: Any) -> float | None:
    """Return a framework's timeout as a number. Redis backends also take it as text, such as from the environment."""
    if timeout is None or type(timeout) is int:
        return timeout
    try:
        return timeout.total_seconds() if isinstance(timeout, timedelta) else float(timeout)
    except (TypeError, ValueError) as error:
        raise type(error)(f"timeout is {quoted(timeout)}, but must be seconds or None; nothing was done") from None


def as_ttl(timeout: Any) -> float:
    """Convert a framework's timeout to a TTL. None means no expiry, and so does a timeout of more than a century."""
    seconds = seconds_of(timeout)
    return math.inf if seconds is None or seconds > TTL_MAX_SECONDS else seconds


def check_flag(name: str, value: object) -> bool:
    """Parse a boolean option that is on by default. Raises TypeError unless it is a bool, or text such as "false"."""
    value = _core._parse_setting(name, value, default=True)
    if not isinstance(value, bool):
        raise TypeError(f"{name} must be True or False, not {type_name(value)}")
    return value


def kind_of(location: str | Iterable[str]) -> Kind:
    """Return where the entries of a location are stored."""
    if not isinstance(location, str):
        return "servers"
    scheme, is_url, _ = trim(location).lower().partition("://")
    if not is_url:
        return "host" if is_local_url(location) else "process"
    if scheme == "memory":
        return "process"
    return "host" if scheme == "local" else "servers"


def wants_key(location: str | Iterable[str], options: Mapping[str, Any]) -> bool:
    """Return whether values come from a network, and the options do not yet say how to read them safely."""
    urls = location if isinstance(location, str) else " ".join(location)
    has_decided = options.get("unsigned") or _READS_SAFELY & options.keys()
    return _core.urls_use_network(urls) and not has_decided


def _has_timeout(location: str | list[str], options: Mapping[str, Any]) -> bool:
    """Return whether the user has said how long a call may take."""
    urls = location if isinstance(location, str) else " ".join(location)
    in_url = local_query(urls).get("timeout") if kind_of(location) == "host" else _core.urls_timeout(urls)
    return options.get("timeout") is not None or in_url is not None


def signing_keys(secrets: Iterable[str | bytes]) -> list[bytes]:
    """Derive signing keys from a site's secrets, newest first. The first signs; the second is also accepted."""
    newest = [secret.encode() if isinstance(secret, str) else secret for secret in secrets][:2]
    return [hmac.digest(secret, b"distributed_consistent_cache", "sha256") for secret in newest]


class Shared:
    """The cache of one location and its options, shared by all threads of this process.

    location: what `Cache.from_url` takes, "local://NAME" for `Cache.local`, or a plain name for an in-process cache.
    """

    _all: ClassVar[list[Shared]] = []
    _lock: ClassVar = threading.Lock()

    @classmethod
    def of(
        cls,
        location: str | Iterable[str],
        options: Mapping[str, Any],
        *,
        shares_memory: bool = False,
        variant: object = None,
        is_checked: bool = True,
    ) -> Shared:
        """Return the instance for these arguments. Raises ValueError or TypeError if they are invalid.

        An in-process cache without a name is private to the caller, unless `shares_memory` is set: some frameworks
        make a backend for each thread. variant: backends that differ only in this get two objects for one cache.
        is_checked: if False, the first call raises instead.
        """
        location = location if isinstance(location, str) else list(location)
        options = dict(options)
        # Keep this option only where it has an effect. Backends share a cache only if their options are equal.
        if not check_flag("fresh_requests", options.pop("fresh_requests", True)) and kind_of(location) != "process":
            options["fresh_requests"] = False
        inherits = check_flag("inherit", options.pop("inherit", True))

        shared = cls(location, options, inherits=inherits, variant=variant)
        is_unnamed = kind_of(location) == "process" and (not location or "://" in location)
        if is_unnamed and not shares_memory:
            shared.cache()
            return shared

        with cls._lock:
            similar = [other for other in cls._all if other._has_cache_for(location, options)]
            for other in similar:
                if (other._location, other._inherits, other._variant) == (location, inherits, variant):
                    return other

            shared._owner = similar[0] if similar else None
            cls._all.append(shared)

        try:
            if is_checked:
                shared._check()
        except Exception:
            cls._all.remove(shared)
            raise
        return shared

    @staticmethod
    def open_caches() -> list[Cache[Any]]:
        """Return the caches that the backends of this process have opened."""
        # A subclass keeps its own list.
        classes: list[type[Shared]] = [Shared, *Shared.__subclasses__()]
        instances = dict.fromkeys(shared for cls in classes for shared in cls._all)
        return [shared.open_cache for shared in instances if shared.open_cache is not None]

    def __init__(
        self, location: str | list[str], options: dict[str, Any], *, inherits: bool = True, variant: Any = None
    ) -> None:
        self._stalls_by_waits: dict[bool, Stalls] = {}
        self._inherits = inherits
        self._variant = variant
        # What `prepare_with` was given.
        self.prepare: Callable[[Cache[Any]], None] | None = None
        # An earlier instance for the same cache. This one uses its connections and its near cache.
        self._owner: Shared | None = None
        self._location = location
        self._options = options
        self.has_fresh_requests: bool = self.is_multiprocess and options.get("fresh_requests", True)
        self._creation_lock = threading.Lock()
        # None until `cache` and `open_async_cache` have created them.
        self.open_cache: Cache[Any] | None = None
        self.async_cache: AsyncCache[Any] | None = None
        # The results of `cache_for`, each after its owner and its settings.
        self._tenant_caches: list[tuple[Cache[Any], object, Cache[Any]]] = []
        self._error = CacheError("")
        self._retry_at = 0.0
        self._next_log_at: dict[str, float] = {}
        # The number of failed calls, by error type.
        self.failures: Counter[str] = Counter()

    def _check(self) -> None:
        """Raise for invalid settings at startup, without connecting."""
        options = self._cache_options()
        kind = kind_of(self._location)
        if kind == "process":
            self.cache()
        elif kind == "host":
            check_local(str(self._location), options)
        else:
            check_servers(self._location, options)
            if wants_key(self._location, {name: value for name, value in options.items() if value is not None}):
                # This raises before it connects.
                self.cache()

    def prepare_with(self, prepare: Callable[[Cache[Any]], None]) -> None:
        """Call a function once for each `Cache` object of this instance, before a backend uses it."""
        with holding(self._creation_lock):
            if self.prepare is None and self.open_cache is not None:
                prepare(self.open_cache)
            self.prepare = prepare

    def add_backend(self, *, waits: bool) -> Stalls:
        """Register a backend that uses this cache, and return how it treats a stall.

        waits: its calls on stored values wait out a stall, unless the user has set a timeout.
        """
        waits = waits and self.is_multiprocess and not _has_timeout(self._location, self._options)

        with self._lock:
            if waits not in self._stalls_by_waits:
                self._stalls_by_waits[waits] = Stalls(waits=waits)
                if self.open_cache is not None:
                    self._configure_waiting(self.open_cache)
            return self._stalls_by_waits[waits]

    def _configure_waiting(self, cache: Cache[Any]) -> None:
        """Tell the native module which writes wait out a stall. The caller holds `_lock`."""
        waiting = self._stalls_by_waits.get(True)
        if waiting is None:
            return

        if False in self._stalls_by_waits:
            waiting.marks_calls = True
            _StallOps.wait_only_if(cache, CALL_WAITS)
        _StallOps.wait_for_first_replies(cache)

    def _has_cache_for(self, location: str | list[str], options: Mapping[str, Any]) -> bool:
        # Django gives even one URL as a list, and other backends as text.
        is_same = self._location in (location, [location]) or [self._location] == location
        return is_same and kind_of(self._location) == kind_of(location) and self._options == options

    @property
    def is_multiprocess(self) -> bool:
        """Whether other processes share the entries."""
        return kind_of(self._location) != "process"

    def cache(self) -> Cache[Any]:
        """Return the cache. Raises CacheError if it cannot be created, ValueError or TypeError for a bad option."""
        return self.open_cache or self._get_or_create()

    def open_async_cache(self) -> AsyncCache[Any]:
        """Return the `AsyncCache`, creating it if needed. Blocks and raises as `cache` does."""
        cache = self.cache()
        with holding(self._creation_lock):
            self.async_cache = self.async_cache or AsyncCache(cache)
            return self.async_cache

    def _get_or_create(self) -> Cache[Any]:
        with holding(self._creation_lock):
            if self.open_cache is None:
                if time.monotonic() < self._retry_at:
                    raise self._error

                try:
                    cache = self._create()
                except CacheError as error:
                    self._error = error
                    self._retry_at = time.monotonic() + _INTERVAL_SECONDS
                    raise

                self._configure(cache)
                with self._lock:
                    self._configure_waiting(cache)
                    self.open_cache = cache
            return self.open_cache

    def _configure(self, cache: Cache[Any]) -> None:
        if not self._inherits:
            disable_inheritance(cache)
        if self.prepare is not None:
            self.prepare(cache)
        _core._GuardOps.shorten_tombstones(cache)
        # This entry refers to the cache, and would keep a private one open.
        if self.is_multiprocess:
            unreadable_reporters[cache] = self.record_failure
        track_with_location(cache, self._entries_location())

    def cache_for(self, settings: object, tenancy: Tenancy) -> Cache[Any]:
        """Return the object for this cache on which results are kept apart by tenant. Equal settings share one."""
        cache = self.cache()
        with holding(self._creation_lock):
            for owner, known, alias in self._tenant_caches:
                if owner is cache and known == settings:
                    return alias

            alias = _core._ServerOps.alias_of(cache)
            use_tenancy(alias, tenancy)
            self._configure(alias)
            with self._lock:
                self._configure_waiting(alias)
            self._tenant_caches.append((cache, settings, alias))
            return alias

    def _entries_location(self) -> Location:
        kind = kind_of(self._location)
        if kind == "servers":
            return _locations.of_servers(self._location, self._options)
        if kind == "host":
            return _locations.of_local(str(self._location), self._options)
        # In-process caches have the same entries only if one is an alias of the other: see `_owner`.
        return frozenset({weakref.ref(self._owner or self)})

    def _cache_options(self) -> dict[str, Any]:
        options = dict(self._options)
        options.pop("fresh_requests", None)
        if not self.is_multiprocess:
            # Each prefix has a cache of its own, because `of` compares the options.
            options.pop("prefix", None)
        if isinstance(options.get("default_ttl"), int | float | timedelta):
            options["default_ttl"] = as_ttl(options["default_ttl"])
        return options

    def _create(self) -> Cache[Any]:
        if self._owner is not None:
            return _core._ServerOps.alias_of(self._owner.cache())

        location = self._location
        options = self._cache_options()
        if not isinstance(location, str) or kind_of(location) == "servers":
            # A process that starts while all servers are down runs without them.
            options.setdefault("connect_timeout", None)
            return Cache.connect(location, **options)
        if "://" in location:
            return Cache.from_url(location, **options)
        if is_local_url(location):
            return Cache.local(local_name(location), **options)

        check_encoding(location)
        if _LOOKS_LIKE_ADDRESS.search(location):
            # The location is not shown, because it may hold a password.
            raise ValueError(
                "the cache location looks like an address but is no URL; no cache was opened. Write redis://HOST:PORT, "
                "unix:///PATH or local://NAME to share it, or a name without punctuation for a private cache"
            )
        return Cache(**{"nodes": 1, "node_capacity": "64MiB", **options})

    def call(
        self, operation: str, *args: Any, namespace: str | None = None, fallback: Any = None, **kwargs: Any
    ) -> Any:
        """Call a method of the cache, or of one of its namespaces. Returns `fallback` if the cache fails.

        Raises pickle's error if a value cannot be pickled, and the errors of `cache` for an invalid option.
        """
        try:
            cache = self.cache() if namespace is None else self.cache().namespace(namespace)
            return getattr(cache, operation)(*args, **kwargs)
        except CacheError as error:
            if isinstance(error, SerializationError) and operation in {"add", *_REMOVE_OPERATIONS}:
                raise error.__cause__ or error  # noqa: B904 - it keeps its own cause
            self.record_failure(error)
            is_too_large = isinstance(error, ValueTooLargeError)

        if is_too_large and operation in _REMOVE_OPERATIONS:
            self.call(_REMOVE_OPERATIONS[operation], args[0], namespace=namespace)
        return fallback

    def record_failure(self, error: CacheError) -> None:
        """Count a failed call, and log it at a limited rate."""
        error_type = type(error).__name__
        now = time.monotonic()

        with counting():
            self.failures[error_type] += 1
            failures = self.failures[error_type]
            if now < self._next_log_at.get(error_type, 0.0):
                return
            self._next_log_at[error_type] = now + _INTERVAL_SECONDS

        _LOG.warning("a cache call failed and was skipped (%d such failures so far): %s", failures, error)
