"""The part of the backend that makes and validates full keys: the caller's key with KEY_PREFIX and the version."""

from __future__ import annotations

import math
from types import FunctionType, MethodType, NoneType
from typing import TYPE_CHECKING, Final

from django.core.cache.backends.base import MEMCACHE_MAX_KEY_LENGTH, BaseCache, default_key_func

from ..._keys.tenants import record
from ._overrides import STOCK_METHODS, _Overrides

if TYPE_CHECKING:
    from collections.abc import Iterable

# Any other key, prefix or version may be lazy: its text may depend on the thread that asks for it.
_PLAIN_TYPES: Final = frozenset({str, int, float, bytes, NoneType})
# Any other collection of keys may run code, as a generator or a queryset does.
_PLAIN_COLLECTIONS: Final = frozenset({list, tuple, set, frozenset, dict, type({}.keys())})


class _FullKeys(_Overrides):
    # Whether a setting of this backend runs the site's code: a property such as `key_prefix`, or its own serializer.
    _has_own_settings: bool
    # Caches the result of `_key_start`: the last prefix and version of a plain type, and the text that they give.
    _plain: tuple[object, object, str] = ("", 1, ":1:")

    def make_key(self, key: str, version: int | None = None) -> str:
        return record(key, BaseCache.make_key(self, key, version))

    def _key_start(self, version: int | None) -> str | None:
        """Return what `make_key` puts before a key, or None if the site's code makes or validates keys."""
        # Every call passes here, so `_overrides` is inlined in this method and the next.
        make = self.make_key
        validate = self.validate_key
        if (
            self._has_own_settings
            or self.key_func is not default_key_func
            or type(make) is not MethodType
            or make.__func__ is not _MAKE_KEY
            or make.__self__ is not self
            or type(validate) is not MethodType
            or validate.__func__ is not _VALIDATE_KEY
            or BaseCache.make_key is not _DJANGO_MAKE_KEY
        ):
            return None

        if version is None:
            version = self.version
        plain_prefix, plain_version, start = self._plain
        prefix = self.key_prefix
        if prefix is plain_prefix and version is plain_version:
            return start
        if type(prefix) not in _PLAIN_TYPES or type(version) not in _PLAIN_TYPES:
            return None

        start = f"{prefix}:{version}:"
        self._plain = prefix, version, start
        return start

    def _key_on_loop(self, method: str, key: str, version: int | None) -> str | None:
        """Return the full key for the async form of a method, or None if the sync one must run in a thread."""
        start = self._key_start(version)
        sync = getattr(self, method)
        make = self.make_and_validate_key
        if (
            start is None
            or type(sync) is not MethodType
            or sync.__func__ is not STOCK_METHODS[method]
            or sync.__self__ is not self
            or type(make) is not MethodType
            or make.__func__ is not _MAKE_AND_VALIDATE_KEY
            or make.__self__ is not self
        ):
            return None

        if type(key) is str and _is_valid(full_key := start + key):
            return full_key
        return self.make_and_validate_key(key, version=version) if type(key) in _PLAIN_TYPES else None

    def _keys_on_loop(self, method: str, keys: Iterable[str], version: int | None) -> dict[str, str] | None:
        """`_key_on_loop` for a batch. Returns the keys by their full keys."""
        if type(keys) not in _PLAIN_COLLECTIONS or not _PLAIN_TYPES.issuperset(map(type, keys)):
            return None
        if self._key_start(version) is None or self._overrides(method) or self._overrides("make_and_validate_key"):
            return None
        return self._keys_by_full_key(keys, version)

    def make_and_validate_key(self, key: str, version: int | None = None) -> str:
        # A fast path for valid keys, which takes a tenth of the time of Django's check.
        start = self._key_start(version)
        if start is not None and type(key) is str and _is_valid(full_key := start + key):
            return full_key

        full_key = self.make_key(key, version=version)
        self.validate_key(full_key)
        return full_key

    def validate_key(self, key: str) -> None:
        if not _is_valid(key):
            super().validate_key(key)

    def _keys_by_full_key(self, keys: Iterable[str], version: int | None) -> dict[str, str]:
        """Return the keys by their full keys."""
        keys = list(keys)
        start = self._key_start(version)
        if start is not None and {*map(type, keys)} == {str} and not self._overrides("make_and_validate_key"):
            is_short = len(start) + max(map(len, keys)) <= MEMCACHE_MAX_KEY_LENGTH
            if is_short and _is_valid(start + "".join(keys), math.inf):
                return {start + key: key for key in keys}

        return {self.make_and_validate_key(key, version=version): key for key in keys}


_MAKE_KEY: Final = _FullKeys.make_key
_MAKE_AND_VALIDATE_KEY: Final = _FullKeys.make_and_validate_key
_VALIDATE_KEY: Final = _FullKeys.validate_key
# None if a library has patched Django before this import.
_DJANGO_MAKE_KEY: Final = (
    BaseCache.make_key
    if type(BaseCache.make_key) is FunctionType and BaseCache.make_key.__globals__ is default_key_func.__globals__
    else None
)


def _is_valid(key: str, length_max: float = MEMCACHE_MAX_KEY_LENGTH) -> bool:
    return len(key) <= length_max and key.isascii() and key.isprintable() and " " not in key
