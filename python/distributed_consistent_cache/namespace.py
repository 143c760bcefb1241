"""Keys of a cache under a name of their own, which are cleared by one write.

users.get("ada")  ->  the name's generation: an entry "dcc:namespace:users"  ->  cache.get("users:3f..:ada")
users.clear()     ->  another generation: what is under the old one is not asked for any more, and is evicted first

So a clear costs one put, however much there is, and whatever was begun before it ends under the old name.
"""

from __future__ import annotations

import functools
import inspect
import math
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar
from uuid import uuid4

from . import _verbs  # noqa: F401 - adds the methods of `Cache` that a namespace forwards to
from ._compute.singleflight import flights_of
from ._core import Cache, CacheError, ClosedError, SerializationError
from ._memoize import memoizer
from .aio import AsyncCache
from .mapping import CacheMapping

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping

_Value = TypeVar("_Value")

# What has a key as its first argument, and says nothing of it.
_OF_ONE_KEY: Final = (
    *("get", "put", "remove", "touch", "ttl", "get_or_compute", "add", "replace", "incr", "pop", "get_and_touch"),
    *("compare_and_put", "compare_and_remove", "explain"),
)
_READS: Final = {"get", "ttl", "explain"}


def _fresh() -> str:
    return uuid4().hex[:16]


class _Space:
    """What a namespace is, for threads and for tasks."""

    __slots__ = ("__weakref__", "_at", "cache", "name")

    def __init__(self, cache: Any, name: str) -> None:
        """cache: whose keys they are. name: of the namespace. Raises TypeError or ValueError for a bad name."""
        if not isinstance(name, str):
            raise TypeError(f"name must be a str, not {type(name).__name__}")
        if not name:
            raise ValueError("a namespace needs a name")
        self.cache, self.name, self._at = cache, name, f"dcc:namespace:{name}"

    def _prefix(self, generation: object) -> str:
        return f"{self.name}:{generation}:"

    def _root(self) -> Any:
        """Return the `Cache` that it is a part of."""
        cache = self.cache
        while isinstance(cache, (_Space, AsyncCache)):
            cache = cache.cache
        return cache

    def _place(self) -> str:
        outer = self.cache
        return (outer._place() if isinstance(outer, _Space) else "") + self._at

    def _fresh(self) -> str:
        """Return a generation for a namespace that has none: for all who ask until it is kept, the same."""
        return flights_of(self._root()).generations.setdefault(self._place(), _fresh())

    def _forget_fresh(self) -> None:
        flights_of(self._root()).generations.pop(self._place(), None)

    def clear_tag(self, tag: str) -> Any:
        """See `Cache.clear_tag`: a tag is the same in all namespaces."""
        return self.cache.clear_tag(tag)

    def _of_threads(self) -> Any:
        outer = self.cache
        return Namespace(outer._of_threads() if isinstance(outer, _Space) else self._root(), self.name)

    def memoize(self, **how: Any) -> Callable[[Any], Any]:
        """See `Cache.memoize`."""
        return memoizer(self._root(), self._of_threads(), **how)

    def __repr__(self) -> str:
        return f"<{self.name!r} of {self.cache!r}>"


def _named(prefix: str, key: Any) -> Any:
    # The cache says what is wrong with other keys.
    return prefix + key if isinstance(key, str) else key


def _keys_named(prefix: str, keys: Any) -> Any:
    # One text is not many keys: the cache says so.
    return keys if isinstance(keys, (str, bytes)) else (_named(prefix, key) for key in keys)


def _items_named(prefix: str, items: Any) -> Any:
    if isinstance(items, (str, bytes)):
        return items
    pairs = items.items() if hasattr(items, "items") else items
    # The cache says what is wrong with other items.
    return ((_named(prefix, item[0]), *item[1:]) if isinstance(item, tuple) and item else item for item in pairs)


class _OfThreads(_Space):
    __slots__ = ()

    def prefix(self, *, only_reads: bool = False) -> str:
        """Return what the keys of its entries begin with now: something else after each `clear`.

        If the note of that was signed with a key that is dropped, it is cleared; who only reads has SerializationError.
        """
        try:
            generation, timestamp = self.cache.get(self._at)
        except SerializationError:
            if only_reads:
                raise
            self.clear()
            generation, timestamp = self.cache.get(self._at)
        if timestamp < 0:
            generation = self._fresh()
            try:
                if not self.cache.add(self._at, generation, ttl=math.inf):
                    generation = self.cache.get(self._at, generation)[0]
            except ClosedError:
                raise
            except CacheError:
                # It stays the same until somebody can keep it.
                return self._prefix(generation)
            self._forget_fresh()
        return self._prefix(generation)

    def get_many(self, keys: Iterable[str], **how: Any) -> dict[str, Any]:
        """See `Cache.get_many`."""
        prefix = self.prefix(only_reads=True)
        found = self.cache.get_many(_keys_named(prefix, keys), **how)
        return {key[len(prefix) :]: value for key, value in found.items()}

    def put_many(self, items: Any, timestamp: Any = None, **how: Any) -> list[str]:
        """See `Cache.put_many`."""
        prefix = self.prefix()
        return [key[len(prefix) :] for key in self.cache.put_many(_items_named(prefix, items), timestamp, **how)]

    def remove_many(self, keys: Iterable[str], timestamp: Any = None, **how: Any) -> int:
        """See `Cache.remove_many`."""
        prefix = self.prefix()
        removed: int = self.cache.remove_many(_keys_named(prefix, keys), timestamp, **how)
        return removed

    def clear(self, timestamp: Any = None) -> int | None:
        """Forget everything in it, as `Cache.clear` does: by one write, however much there is."""
        if timestamp is not None:
            return self.remove_many(iter(self), timestamp)
        # It is refused only below the note of a clock that was far ahead.
        if not self.cache.put(self._at, _fresh(), ttl=math.inf):
            self.cache.replace(self._at, _fresh(), ttl=math.inf)
        return None

    def path(self) -> str:
        """Return the same as the keys of the cache itself begin."""
        return (self.cache.path() if isinstance(self.cache, _OfThreads) else "") + self.prefix()

    def awaited(self, cache: Any) -> Any:
        """Return the same for tasks, of this `AsyncCache`."""
        outer = self.cache.awaited(cache) if isinstance(self.cache, _OfThreads) else cache
        return AsyncNamespace(outer, self.name)

    def mapping(self, *, ttl: Any = None) -> Any:
        """See `Cache.mapping`."""
        return CacheMapping(self, ttl)  # type: ignore[arg-type]

    def namespace(self, name: str) -> Any:
        """Return a namespace within this one: a clear of this one clears it, too."""
        return Namespace(self, name)

    def now(self) -> int:
        """See `Cache.now`."""
        now: int = self.cache.now()
        return now

    def __contains__(self, key: object) -> bool:
        return _named(self.prefix(only_reads=True), key) in self.cache

    def __iter__(self) -> Iterator[str]:
        prefix = self.prefix(only_reads=True)
        return (key[len(prefix) :] for key in self.cache if key.startswith(prefix))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __bool__(self) -> bool:
        return True


class _OfTasks(_Space):
    __slots__ = ()

    async def prefix(self, *, only_reads: bool = False) -> str:
        """See `Namespace.prefix`."""
        try:
            generation, timestamp = await self.cache.get(self._at)
        except SerializationError:
            if only_reads:
                raise
            await self.clear()
            generation, timestamp = await self.cache.get(self._at)
        if timestamp < 0:
            generation = self._fresh()
            try:
                if not await self.cache.add(self._at, generation, ttl=math.inf):
                    generation = (await self.cache.get(self._at, generation))[0]
            except ClosedError:
                raise
            except CacheError:
                return self._prefix(generation)
            self._forget_fresh()
        return self._prefix(generation)

    async def get_many(self, keys: Iterable[str], **how: Any) -> dict[str, Any]:
        """See `Cache.get_many`."""
        prefix = await self.prefix(only_reads=True)
        found = await self.cache.get_many(_keys_named(prefix, keys), **how)
        return {key[len(prefix) :]: value for key, value in found.items()}

    async def put_many(self, items: Mapping[str, Any] | Iterable[Any], timestamp: Any = None, **how: Any) -> list[str]:
        """See `Cache.put_many`."""
        prefix = await self.prefix()
        refused = await self.cache.put_many(_items_named(prefix, items), timestamp, **how)
        return [key[len(prefix) :] for key in refused]

    async def remove_many(self, keys: Iterable[str], timestamp: Any = None, **how: Any) -> int:
        """See `Cache.remove_many`."""
        prefix = await self.prefix()
        removed: int = await self.cache.remove_many(_keys_named(prefix, keys), timestamp, **how)
        return removed

    async def clear(self, timestamp: Any = None) -> int | None:
        """See `Namespace.clear`."""
        if timestamp is not None:
            return await self.remove_many([key async for key in self], timestamp)
        if not await self.cache.put(self._at, _fresh(), ttl=math.inf):
            await self.cache.replace(self._at, _fresh(), ttl=math.inf)
        return None

    async def path(self) -> str:
        """See `Namespace.path`."""
        outer = await self.cache.path() if isinstance(self.cache, _OfTasks) else ""
        return f"{outer}{await self.prefix()}"

    def namespace(self, name: str) -> Any:
        """Return a namespace within this one."""
        return AsyncNamespace(self, name)

    async def contains(self, key: str) -> bool:
        """See `AsyncCache.contains`."""
        there: bool = await self.cache.contains(_named(await self.prefix(only_reads=True), key))
        return there

    async def count(self) -> int:
        """See `AsyncCache.count`. It looks at every key of the cache."""
        return len([key async for key in self])

    async def __aiter__(self) -> AsyncIterator[str]:
        prefix = await self.prefix(only_reads=True)
        async for key in self.cache:
            if key.startswith(prefix):
                yield key[len(prefix) :]


def _verb_of_threads(verb: Any) -> Any:
    name = verb.__name__

    @functools.wraps(verb, assigned=("__name__", "__doc__"))
    def call(self: _OfThreads, key: str, *given: Any, **named: Any) -> Any:
        return getattr(self.cache, name)(_named(self.prefix(only_reads=name in _READS), key), *given, **named)

    call.__signature__ = inspect.signature(verb)  # type: ignore[attr-defined]
    return call


def _verb_of_tasks(verb: Any) -> Any:
    name = verb.__name__

    @functools.wraps(verb, assigned=("__name__", "__doc__"))
    async def call(self: _OfTasks, key: str, *given: Any, **named: Any) -> Any:
        return await getattr(self.cache, name)(
            _named(await self.prefix(only_reads=name in _READS), key), *given, **named
        )

    call.__signature__ = inspect.signature(verb)  # type: ignore[attr-defined]
    return call


for _name in _OF_ONE_KEY:
    setattr(_OfThreads, _name, _verb_of_threads(getattr(Cache, _name)))
    setattr(_OfTasks, _name, _verb_of_tasks(getattr(AsyncCache, _name)))


if TYPE_CHECKING:
    # What it has, it has as a cache does.
    class Namespace(Cache[_Value]):
        """See below."""

        def __init__(self, cache: Any, name: str) -> None: ...
        def prefix(self) -> str:
            """See `_OfThreads`."""

        def path(self) -> str:
            """See `_OfThreads`."""

        def awaited(self, cache: AsyncCache[Any]) -> AsyncNamespace[Any]:
            """See `_OfThreads`."""

    class AsyncNamespace(AsyncCache[_Value]):
        """See below."""

        def __init__(self, cache: Any, name: str) -> None: ...
        async def prefix(self) -> str:
            """See `_OfTasks`."""

        async def path(self) -> str:
            """See `_OfTasks`."""

else:

    class Namespace(_OfThreads, Generic[_Value]):
        """Keys of a cache under a name of their own, as `Cache.namespace` returns them.

        It has the verbs of a `Cache` for entries. `clear` is one write,
        however much there is, and wins over whatever was begun before it.
        Iterating and counting look at every key of the cache.
        """

        __slots__ = ()

    class AsyncNamespace(_OfTasks, Generic[_Value]):
        """The same for asyncio, as `AsyncCache.namespace` returns it."""

        __slots__ = ()


def _cache_namespace(self: Cache[Any], name: str) -> Namespace[Any]:
    """Return a part of the cache with keys of its own.

    It has the verbs of a cache for entries. `clear()` of it is one write,
    however much there is: nothing that was begun before counts, and what is
    put from then on does, whatever its timestamp. Namespaces of one name
    are the same, in all processes that share the cache.

    Raises TypeError or ValueError for a bad name.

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
