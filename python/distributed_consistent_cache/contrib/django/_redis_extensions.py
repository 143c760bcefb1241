"""The methods that django-redis adds to Django's cache API: TTLs, key patterns, locks and the raw client."""

from __future__ import annotations

import contextlib
import functools
import time
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, SupportsFloat

from django.utils.module_loading import import_string

from ..._backends.shared import seconds_of
from ..._backends.web_request import changes_data
from ..._core import CacheError
from ._call_runner import _CallRunner
from ._full_keys import _FullKeys
from ._operations import Call, Operations
from ._patterns import escape
from ._raw_client import RawClients
from ._scans import delete_matching, scan

if TYPE_CHECKING:
    from collections.abc import Iterator

    from .lock import Lock

# Stands for the key in a call of KEY_FUNCTION, to find out what that puts around it.
_PLACEHOLDER: Final = "\0"


class _RedisExtensions(_FullKeys, _CallRunner):
    # The setting REVERSE_KEY_FUNCTION: a function, its import path, or None.
    _reverse_key_function: Any

    @functools.cached_property
    def client(self) -> RawClients:
        """Its `get_client()` returns a redis-py client for the application's own keys, as in django-redis."""
        return RawClients(self._shared, self._given_options)

    def ttl(self, key: str, version: int | None = None) -> Any:
        """Return the remaining whole seconds: None without an expiry, and 0 for an absent key."""
        return self._run(
            Call(Operations.remaining_seconds, (self.make_and_validate_key(key, version=version),), 0), key
        )

    def pttl(self, key: str, version: int | None = None) -> Any:
        """Like `ttl`, in milliseconds."""
        return self._run(Call(Operations.remaining_ms, (self.make_and_validate_key(key, version=version),), 0), key)

    def persist(self, key: str, version: int | None = None) -> Any:
        """Remove a key's TTL. Returns whether it had one."""
        return self._run(Call(Operations.persist, (self.make_and_validate_key(key, version=version),)), key)

    def expire(self, key: str, timeout: Any, version: int | None = None) -> bool:
        """Set a key's TTL, in seconds or as a timedelta. Returns whether the key is present."""
        return self.touch(key, timeout, version=version)

    def pexpire(self, key: str, timeout: Any, version: int | None = None) -> bool:
        """Like `expire`, in milliseconds."""
        is_number = isinstance(timeout, str | bytes | SupportsFloat)
        return self.touch(key, (seconds_of(timeout) or 0) / 1000 if is_number else timeout, version=version)

    def expire_at(self, key: str, when: float | datetime, version: int | None = None) -> bool:
        """Like `expire`, with a datetime or a Unix time in seconds."""
        expires_at = when.timestamp() if isinstance(when, datetime) else when
        return self.touch(key, expires_at - time.time(), version=version)

    def pexpire_at(self, key: str, when: float | datetime, version: int | None = None) -> bool:
        """Like `expire_at`, in milliseconds."""
        return self.expire_at(key, when if isinstance(when, datetime) else when / 1000, version)

    def keys(self, search: str, version: int | None = None) -> list[str]:
        """Return the keys that match a Redis glob pattern. The servers scan all names; only matches are read."""
        return list(self.iter_keys(search, version=version))

    def iter_keys(self, search: str, itersize: int | None = None, *, version: int | None = None) -> Iterator[str]:
        """Like `keys`, lazily. itersize is accepted for django-redis, and has no effect."""
        reverse = self._reverse_key_function
        reverse = import_string(reverse) if isinstance(reverse, str) else reverse
        head, _, tail = self.make_key(_PLACEHOLDER, version=version).partition(_PLACEHOLDER)
        full_pattern = self._full_pattern(search, version, None)

        for batch in scan(self._shared, self._stalls, full_pattern, is_strict=self._is_strict):
            for key in self._run(Call(Operations.present, (batch,), ())):
                yield reverse(key) if reverse else key.removeprefix(head).removesuffix(tail)

    def delete_pattern(
        self, pattern: str, version: int | None = None, prefix: str | None = None, *, itersize: int | None = None
    ) -> int:
        """Delete the keys that `keys` would find, and return their number. prefix: replaces KEY_PREFIX.

        A running computation of a matching key does not store its result.
        """
        full_pattern = self._full_pattern(pattern, version, prefix)

        def delete(keys: list[str]) -> Any:
            return self._run(Call(Operations.delete_many, (keys,), 0))

        # Unlike a failed delete, a failed scan is never retried. So it also raises in a request that changes data.
        is_strict = self._is_strict or (changes_data() and not self._ignores_exceptions)
        return delete_matching(self._shared, self._stalls, full_pattern, delete, is_strict=is_strict)

    def _full_pattern(self, pattern: str, version: int | None, prefix: str | None) -> str:
        """Return the glob pattern for full keys."""
        if self._overrides("make_key") and prefix is None:
            # The override may add a tenant to each key. The pattern must have it too, or it would miss those keys.
            head, placeholder, tail = self.make_key(_PLACEHOLDER, version=version).partition(_PLACEHOLDER)
            if placeholder:
                return escape(head) + pattern + escape(tail)

        prefix = self.key_prefix if prefix is None else prefix
        full_pattern: str = self.key_func(pattern, escape(str(prefix)), self.version if version is None else version)
        return full_pattern

    def lock(
        self,
        key: str,
        version: int | None = None,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        client: object = None,
        thread_local: bool = True,
        *,
        raise_on_release_error: bool = True,
    ) -> Lock:
        """Return a lock with the semantics of redis-py's; see `Lock`.

        client: accepted for django-redis. The lock is always on the cache's servers.
        """
        # Imported on demand, because `lock.py` imports redis-py if that is installed, which is slow.
        from .lock import Lock

        # Bad settings raise now.
        with contextlib.suppress(CacheError) if self._ignores_exceptions else contextlib.nullcontext():
            self._shared.cache()
        return Lock(
            self._shared.cache,
            self.make_and_validate_key(key, version=version),
            stalls=self._stalls,
            timeout=timeout,
            sleep=sleep,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
            raise_on_release_error=raise_on_release_error,
        )
