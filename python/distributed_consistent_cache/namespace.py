"""Namespaces: groups of keys that can be cleared with one write.

A namespace stores a random generation in an entry, such as "dcc:namespace:users". Its keys include that generation:
`users.get("ada")` reads "users:3f..:ada". `clear()` writes a new generation. Entries of the old one are never read
again, so they are evicted first. A write that started before the clear lands in the old generation.
"""

from __future__ import annotations

import functools
import inspect
import math
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar
from uuid import uuid4

from . import _verbs  # noqa: F401 - adds the methods of `Cache` that a namespace forwards to
from ._compute.singleflight import singleflight_of
from ._core import Cache, CacheError, ClosedError, SerializationError
from ._memoize import memoizer
from .aio import AsyncCache
from .mapping import CacheMapping

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable, Iterator, Mapping

_Value = TypeVar("_Value")

# Methods whose first argument is a key, and whose result contains no key that would need its prefix removed.
_SINGLE_KEY_METHODS: Final = (
    *("get", "put", "remove", "touch", "ttl", "get_or_compute", "add", "replace", "incr", "pop", "get_and_touch"),
    *("compare_and_put", "compare_and_remove", "explain", "set", "get_value", "delete"),
)
_READS: Final = {"get", "get_value", "ttl", "explain"}


def _new_generation() -> str:
    return uuid4().hex[:16]


class _NamespaceBase:
    """The part of a namespace that is the same for threads and tasks."""

    __slots__ = ("__weakref__", "_generation_key", "cache", "name")

    def __init__(self, cache: Any, name: str) -> None:
        """cache: the cache or namespace that contains it. Raises TypeError
        or ValueError for an invalid name.
        """
        if not isinstance(name, str):
            raise TypeError(f"name must be a str, not {type(name).__name__}")
        if not name:
            raise ValueError("a namespace needs a name")
        self.cache, self.name, self._generation_key = cache, name, f"dcc:namespace:{name}"

    def _prefix(self, generation: object) -> str:
        return f"{self.name}:{generation}:"

    def _root(self) -> Any:
        """Return the underlying `Cache`."""
        cache = self.cache
        while isinstance(cache, (_NamespaceBase, AsyncCache)):
            cache = cache.cache
        return cache

    def _full_generation_key(self) -> str:
        outer = self.cache
        return (outer._full_generation_key() if isinstance(outer, _NamespaceBase) else "") + self._generation_key

    def _pending_generation(self) -> str:
        """Return the generation for a new namespace. All callers in this
        process get the same one until it is stored.
        """
        return singleflight_of(self._root()).generations.setdefault(self._full_generation_key(), _new_generation())

    def _drop_pending_generation(self) -> None:
        singleflight_of(self._root()).generations.pop(self._full_generation_key(), None)

    def clear_tag(self, tag: str) -> Any:
        """See `Cache.clear_tag`: a tag is the same in all namespaces."""
        return self.cache.clear_tag(tag)

    def _as_sync(self) -> Any:
        outer = self.cache
        return Namespace(outer._as_sync() if isinstance(outer, _NamespaceBase) else self._root(), self.name)

    def memoize(self, *args: Any, **kwargs: Any) -> Any:
        """See `Cache.memoize`."""
        return memoizer(self._root(), self._as_sync(), *args, **kwargs)

    def __repr__(self) -> str:
        return f"<{self.name!r} of {self.cache!r}>"


def _prefixed(prefix: str, key: Any) -> Any:
    # Pass other types through, so that the cache reports the error.
    return prefix + key if isinstance(key, str) else key


def _prefixed_keys(prefix: str, keys: Any) -> Any:
    # A single string is not a list of keys. The cache reports that error.
    return keys if isinstance(keys, (str, bytes)) else (_prefixed(prefix, key) for key in keys)


def _prefixed_items(prefix: str, items: Any) -> Any:
    if isinstance(items, (str, bytes)):
        return items
    pairs = items.items() if hasattr(items, "items") else items
    # Pass malformed items through, so that the cache reports the error.
    return ((_prefixed(prefix, item[0]), *item[1:]) if isinstance(item, tuple) and item else item for item in pairs)


class _SyncNamespace(_NamespaceBase):
    __slots__ = ()

    def prefix(self, *, only_reads: bool = False) -> str:
        """Return the current prefix of its keys. Each `clear` changes it.

        If the generation entry was signed with a key that has since been
        dropped, the namespace is cleared. With `only_reads`,
        SerializationError is raised instead.
        """
        try:
            generation, timestamp = self.cache.get(self._generation_key)
        except SerializationError:
            if only_reads:
                raise
            self.clear()
            generation, timestamp = self.cache.get(self._generation_key)
        if timestamp < 0:
            generation = self._pending_generation()
            try:
                if not self.cache.add(self._generation_key, generation, ttl=math.inf):
                    generation = self.cache.get(self._generation_key, generation)[0]
            except ClosedError:
                raise
            except CacheError:
                # Keep using the pending generation until it can be stored.
                return self._prefix(generation)
            self._drop_pending_generation()
        return self._prefix(generation)

    def get_many(self, keys: Iterable[str], **kwargs: Any) -> dict[str, Any]:
        """See `Cache.get_many`."""
        prefix = self.prefix(only_reads=True)
        found = self.cache.get_many(_prefixed_keys(prefix, keys), **kwargs)
        return {key[len(prefix) :]: value for key, value in found.items()}

    def put_many(self, items: Any, timestamp: Any = None, **kwargs: Any) -> list[str]:
        """See `Cache.put_many`."""
        prefix = self.prefix()
        return [key[len(prefix) :] for key in self.cache.put_many(_prefixed_items(prefix, items), timestamp, **kwargs)]

    def remove_many(self, keys: Iterable[str], timestamp: Any = None, **kwargs: Any) -> int:
        """See `Cache.remove_many`."""
        prefix = self.prefix()
        removed: int = self.cache.remove_many(_prefixed_keys(prefix, keys), timestamp, **kwargs)
        return removed

    def clear(self, timestamp: Any = None) -> int | None:
        """Invalidate all its entries with one write. See `Cache.clear`."""
        if timestamp is not None:
            return self.remove_many(iter(self), timestamp)
        # The put is rejected only if the entry was written by a clock that was far ahead.
        if not self.cache.put(self._generation_key, _new_generation(), ttl=math.inf):
            self.cache.replace(self._generation_key, _new_generation(), ttl=math.inf)
        return None

    def path(self) -> str:
        """Return its full key prefix, including those of outer namespaces."""
        return (self.cache.path() if isinstance(self.cache, _SyncNamespace) else "") + self.prefix()

    def awaited(self, cache: Any) -> Any:
        """Return the asyncio version of this namespace, on an `AsyncCache`."""
        outer = self.cache.awaited(cache) if isinstance(self.cache, _SyncNamespace) else cache
        return AsyncNamespace(outer, self.name)

    def mapping(self, *, ttl: Any = None) -> Any:
        """See `Cache.mapping`."""
        return CacheMapping(self, ttl)  # type: ignore[arg-type]

    def namespace(self, name: str) -> Any:
        """Return a nested namespace. Clearing this one also clears it."""
        return Namespace(self, name)

    def now(self) -> int:
        """See `Cache.now`."""
        now: int = self.cache.now()
        return now

    def __contains__(self, key: object) -> bool:
        return _prefixed(self.prefix(only_reads=True), key) in self.cache

    def __iter__(self) -> Iterator[str]:
        prefix = self.prefix(only_reads=True)
        return (key[len(prefix) :] for key in self.cache if key.startswith(prefix))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __bool__(self) -> bool:
        return True


class _AsyncNamespace(_NamespaceBase):
    __slots__ = ()

    async def prefix(self, *, only_reads: bool = False) -> str:
        """See `Namespace.prefix`."""
        try:
            generation, timestamp = await self.cache.get(self._generation_key)
        except SerializationError:
            if only_reads:
                raise
            await self.clear()
            generation, timestamp = await self.cache.get(self._generation_key)
        if timestamp < 0:
            generation = self._pending_generation()
            try:
                if not await self.cache.add(self._generation_key, generation, ttl=math.inf):
                    generation = (await self.cache.get(self._generation_key, generation))[0]
            except ClosedError:
                raise
            except CacheError:
                return self._prefix(generation)
            self._drop_pending_generation()
        return self._prefix(generation)

    async def get_many(self, keys: Iterable[str], **kwargs: Any) -> dict[str, Any]:
        """See `Cache.get_many`."""
        prefix = await self.prefix(only_reads=True)
        found = await self.cache.get_many(_prefixed_keys(prefix, keys), **kwargs)
        return {key[len(prefix) :]: value for key, value in found.items()}

    async def put_many(
        self, items: Mapping[str, Any] | Iterable[Any], timestamp: Any = None, **kwargs: Any
    ) -> list[str]:
        """See `Cache.put_many`."""
        prefix = await self.prefix()
        refused = await self.cache.put_many(_prefixed_items(prefix, items), timestamp, **kwargs)
        return [key[len(prefix) :] for key in refused]

    async def remove_many(self, keys: Iterable[str], timestamp: Any = None, **kwargs: Any) -> int:
        """See `Cache.remove_many`."""
        prefix = await self.prefix()
        removed: int = await self.cache.remove_many(_prefixed_keys(prefix, keys), timestamp, **kwargs)
        return removed

    async def clear(self, timestamp: Any = None) -> int | None:
        """See `Namespace.clear`."""
        if timestamp is not None:
            return await self.remove_many([key async for key in self], timestamp)
        if not await self.cache.put(self._generation_key, _new_generation(), ttl=math.inf):
            await self.cache.replace(self._generation_key, _new_generation(), ttl=math.inf)
        return None

    async def path(self) -> str:
        """See `Namespace.path`."""
        outer = await self.cache.path() if isinstance(self.cache, _AsyncNamespace) else ""
        return f"{outer}{await self.prefix()}"

    def namespace(self, name: str) -> Any:
        """Return a nested namespace. Clearing this one also clears it."""
        return AsyncNamespace(self, name)

    async def contains(self, key: str) -> bool:
        """See `AsyncCache.contains`."""
        there: bool = await self.cache.contains(_prefixed(await self.prefix(only_reads=True), key))
        return there

    async def count(self) -> int:
        """See `AsyncCache.count`. It looks at every key of the cache."""
        return len([key async for key in self])

    async def __aiter__(self) -> AsyncIterator[str]:
        prefix = await self.prefix(only_reads=True)
        async for key in self.cache:
            if key.startswith(prefix):
                yield key[len(prefix) :]


def _sync_method(method: Any) -> Any:
    name = method.__name__

    @functools.wraps(method, assigned=("__name__", "__doc__"))
    def call(self: _SyncNamespace, key: str, *args: Any, **kwargs: Any) -> Any:
        return getattr(self.cache, name)(_prefixed(self.prefix(only_reads=name in _READS), key), *args, **kwargs)

    call.__signature__ = inspect.signature(method)  # type: ignore[attr-defined]
    return call


def _async_method(method: Any) -> Any:
    name = method.__name__

    @functools.wraps(method, assigned=("__name__", "__doc__"))
    async def call(self: _AsyncNamespace, key: str, *args: Any, **kwargs: Any) -> Any:
        return await getattr(self.cache, name)(
            _prefixed(await self.prefix(only_reads=name in _READS), key), *args, **kwargs
        )

    call.__signature__ = inspect.signature(method)  # type: ignore[attr-defined]
    return call


for _name in _SINGLE_KEY_METHODS:
    setattr(_SyncNamespace, _name, _sync_method(getattr(Cache, _name)))
    setattr(_AsyncNamespace, _name, _async_method(getattr(AsyncCache, _name)))


if TYPE_CHECKING:
    # For type checkers, a namespace has the same methods as a cache.
    class Namespace(Cache[_Value]):
        """A group of keys in a cache. See `Cache.namespace`."""

        def __init__(self, cache: Any, name: str) -> None: ...
        def prefix(self) -> str:
            """Return the current prefix of its keys. Each `clear` changes it."""

        def path(self) -> str:
            """Return its full key prefix, including those of outer namespaces."""

        def awaited(self, cache: AsyncCache[Any]) -> AsyncNamespace[Any]:
            """Return the asyncio version of this namespace, on an `AsyncCache`."""

    class AsyncNamespace(AsyncCache[_Value]):
        """A namespace for asyncio. See `AsyncCache.namespace`."""

        def __init__(self, cache: Any, name: str) -> None: ...
        async def prefix(self) -> str:
            """Return the current prefix of its keys. Each `clear` changes it."""

        async def path(self) -> str:
            """Return its full key prefix, including those of outer namespaces."""

else:

    class Namespace(_SyncNamespace, Generic[_Value]):
        """A group of keys in a cache, as `Cache.namespace` returns it.

        It has the methods of `Cache` that work on entries. `clear` is one
        write, whatever the size, and wins over every write that started
        before it. Iterating and counting scan all keys of the cache.
        """

        __slots__ = ()

    class AsyncNamespace(_AsyncNamespace, Generic[_Value]):
        """A namespace for asyncio, as `AsyncCache.namespace` returns it."""

        __slots__ = ()


def _cache_namespace(self: Cache[Any], name: str) -> Namespace[Any]:
    """Return a namespace: a part of the cache with its own keys.

    It has the methods of a cache that work on entries. Its `clear()` is one
    write, whatever the size. Writes that started before the clear are
    discarded, and later ones are kept, regardless of their timestamps.
    Namespaces with the same name are shared by all processes that share the
    cache.

    Raises TypeError or ValueError for an invalid name.

    >>> users = cache.namespace("users")
    >>> users.put("ada", 1815), cache.get("ada"), users.get("ada")[0]
    (True, (None, -1), 1815)
    >>> users.clear()
    >>> users.get("ada")
    (None, -1)
    """
    return Namespace(self, name)


def _async_cache_namespace(self: AsyncCache[Any], name: str) -> AsyncNamespace[Any]:
    """See `Cache.namespace`."""
    return AsyncNamespace(self, name)


# Namespaces are built on both classes, so the method is added from here: the imports then point one way only.
for _class, _method in ((Cache, _cache_namespace), (AsyncCache, _async_cache_namespace)):
    _method.__name__, _method.__qualname__ = "namespace", f"{_class.__name__}.namespace"
    setattr(_class, _method.__name__, _method)
