"""A cache as a dict is used.

users["user:1"] = value  ->  cache.put        users["user:1"]  ->  cache.get, or KeyError      len, in, for  ->  its own
"""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, MutableMapping, ValuesView
from typing import TYPE_CHECKING, Any, TypeVar

from ._core import Cache
from ._text import quoted

if TYPE_CHECKING:
    from ._core import _Seconds

_Value = TypeVar("_Value")

# The clock of another process may be this far ahead.
_SKEW_MICROSECONDS = 1_000_000


class _Items(ItemsView[str, _Value]):
    """What is gone when its turn comes is left out."""

    _mapping: CacheMapping[_Value]

    def __iter__(self) -> Iterator[tuple[str, _Value]]:
        for key in self._mapping.cache:
            value, timestamp = self._mapping.cache.get(key)
            if timestamp >= 0:
                yield key, value


class _Values(ValuesView[_Value]):
    _mapping: CacheMapping[_Value]

    def __iter__(self) -> Iterator[_Value]:
        return (value for _, value in self._mapping.items())


class CacheMapping(MutableMapping[str, _Value]):
    """The entries of a cache, as `Cache.mapping` returns them.

    It is a dict that forgets: an entry may be gone at any time. Reading one
    is a use of it, and `in` is none. Errors are those of the cache; a key
    that is no str is in none, and cannot be put.
    """

    __slots__ = ("__weakref__", "cache", "ttl")

    def __init__(self, cache: Cache[_Value], ttl: _Seconds | None = None) -> None:
        """cache: a `Cache`. ttl: see `Cache.mapping`."""
        self.cache, self.ttl = cache, ttl

    def __getitem__(self, key: object) -> _Value:
        if isinstance(key, str):
            value, timestamp = self.cache.get(key)
            if timestamp >= 0:
                return value
        raise KeyError(key)

    def __setitem__(self, key: str, value: _Value) -> None:
        """Put a value. Raises ValueError if a write is known over a second ahead of the clock: nothing changed."""
        if self.cache.put(key, value, ttl=self.ttl):
            return
        # To lose to a write of the same moment is no error: that one came after this.
        newest = max((owner.timestamp or 0 for owner in self.cache.explain(key).owners), default=0)
        cache: Any = self.cache
        whole = cache if isinstance(cache, Cache) else cache._root()
        if newest > whole.now() + _SKEW_MICROSECONDS:
            raise ValueError(
                f"{quoted(key)} has a timestamp that is above the clock's: use `put` and the next one; nothing changed"
            )

    def __delitem__(self, key: object) -> None:
        if not isinstance(key, str) or not self.cache.remove(key):
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and key in self.cache

    def __iter__(self) -> Iterator[str]:
        # A value whose tag was cleared has a key until somebody looks.
        return (key for key in self.cache if key in self.cache)

    def __len__(self) -> int:
        return len(self.cache)

    def items(self) -> ItemsView[str, _Value]:
        """The keys with their values; an entry that goes meanwhile is left out."""
        return _Items(self)

    def values(self) -> ValuesView[_Value]:
        """The same without keys."""
        return _Values(self)

    def clear(self) -> None:
        """Remove everything that is in the cache."""
        self.cache.clear()

    def popitem(self) -> tuple[str, _Value]:
        """Remove an entry and return it. Raises KeyError if there is none."""
        for key in self:
            value, timestamp = self.cache.pop(key)
            if timestamp >= 0:
                return key, value
        raise KeyError("there is nothing in the cache")

    def pop(self, key: object, *default: Any) -> Any:
        """Remove an entry and return its value, the default, or raise KeyError."""
        value, timestamp = self.cache.pop(key) if isinstance(key, str) else (None, -1)
        if timestamp >= 0:
            return value
        if default:
            return default[0]
        raise KeyError(key)

    def setdefault(self, key: str, default: Any = None) -> Any:
        """Put a value where there is none, and return the one that is there: to many at once the same."""
        if not self.cache.add(key, default, ttl=self.ttl):
            value, timestamp = self.cache.get(key)
            if timestamp >= 0:
                return value
            # It was removed since.
            self[key] = default
        return default

    def __repr__(self) -> str:
        return f"<the entries of {self.cache!r}>"
