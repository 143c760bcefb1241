"""The part of the backend that makes and validates full keys: the caller's key with KEY_PREFIX and the version."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from django.core.cache.backends.base import MEMCACHE_MAX_KEY_LENGTH, BaseCache, default_key_func

from ..._keys.key_function import record

if TYPE_CHECKING:
    from collections.abc import Iterable


class _FullKeys(BaseCache):
    # Whether a subclass overrides one of Django's key methods, which turns the fast paths off.
    _has_own_keys: bool

    def make_key(self, key: str, version: int | None = None) -> str:
        return record(BaseCache.make_key(self, key, version))

    def _key_start(self, version: int | None) -> str | None:
        """Return what `make_key` puts before a key, or None if the site makes or validates keys in its own way."""
        # A look at `self.__dict__` would make CPython load all attributes of this object more slowly.
        make_key: Any = self.make_key
        is_patched = getattr(make_key, "__func__", None) is not _MAKE_KEY or make_key.__self__ is not self
        if is_patched or self.key_func is not default_key_func or self._has_own_keys:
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

    def _keys_by_full_key(self, keys: Iterable[str], version: int | None) -> dict[str, str]:
        """Return the keys by their full keys."""
        keys = list(keys)
        start = self._key_start(version)
        if start is not None and {*map(type, keys)} == {str}:
            is_short = len(start) + max(map(len, keys)) <= MEMCACHE_MAX_KEY_LENGTH
            if is_short and _has_plain_characters(start + "".join(keys)):
                return {start + key: key for key in keys}

        return {self.make_and_validate_key(key, version=version): key for key in keys}


_MAKE_KEY: Final = _FullKeys.make_key


def _has_plain_characters(key: str) -> bool:
    return key.isascii() and key.isprintable() and " " not in key
