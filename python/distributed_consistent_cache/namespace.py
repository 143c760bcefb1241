"""Namespaces: groups of keys that can be cleared with one write.

The keys of a namespace include its current generation (`_operations/generations.py`). `clear()` writes a new one.
Entries of the old generation are never read again, so they are evicted first. A write that started before the clear
lands in the old generation.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
from typing import TYPE_CHECKING, Any, Final, Generic, Self, TypeVar

from ._base import misses
from ._base.options import parse_values
from ._compute.get_or_compute import resolve_many, resume
from ._compute.policy import Policy, require_ttl
from ._core import Cache, CacheError, _check_room_for_miss, _NoHit, _Scope, _seconds
from ._drivers.runner import run_async
from ._drivers.sync_driver import SyncDriver, run_sync
from ._memoize.decorator import memoizer
from ._operations import generation_keys, generations
from ._operations.generations import Guess, Path, Purpose, SeenGenerations, find_path
from ._operations.guarded_sets import GuardedCalls
from .aio import AsyncCache
from .mapping import CacheMapping

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Iterator
    from contextlib import AbstractContextManager

    from ._drivers.driver import Driver

_Value = TypeVar("_Value")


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


# The methods that a namespace forwards to its cache, with its prefix before the keys of their first argument.
_FORWARDED: Final = {
    # Without a generation key there is no value that these could change.
    **dict.fromkeys(("get_many", "ttl", "explain", "touch", "get_and_touch", "replace"), Purpose.READ),
    **dict.fromkeys(("add", "incr", "compare_and_put"), Purpose.WRITE),
    **dict.fromkeys(("put", "put_many", "set"), Purpose.INVALIDATE),
    **dict.fromkeys(("remove", "remove_many", "delete", "pop", "compare_and_remove"), Purpose.INVALIDATE),
}

# With `guard_sets`, these are not forwarded, because a miss must count for the key under any prefix.
_GUARDED: Final = frozenset(("set", "add", "delete"))

# The name of the first argument and how it gets the prefix, where that is not one key.
_BULK_ARGUMENTS: Final = {
    **dict.fromkeys(("get_many", "remove_many"), ("keys", _prefixed_keys)),
    "put_many": ("items", _prefixed_items),
}

# The methods that give an entry a TTL, with the position of `ttl` if it may be positional.
_TTL_POSITIONS: Final[dict[str, int | None]] = {
    **dict.fromkeys(("put", "put_many", "replace", "incr", "compare_and_put")),
    **dict.fromkeys(("set", "add"), 2),
    **dict.fromkeys(("touch", "get_and_touch"), 1),
}


class _NamespaceBase(_Scope):
    """The part of a namespace that is the same for threads and tasks."""

    # `__dict__` lets a test patch a method of one instance.
    __slots__ = ("__dict__", "__weakref__", "_driver", "_names", "_root", "cache", "name")

    # Added at the end of this file, like the other forwarded methods.
    remove_many: Callable[..., Any]

    def __new__(cls, cache: Any, name: str) -> Self:
        """cache: the cache or namespace that contains it. Raises TypeError
        or ValueError for an invalid name.
        """
        if not isinstance(name, str):
            raise TypeError(f"name must be a str, not {type(name).__name__}")
        if not name:
            raise ValueError("a namespace needs a name")

        if isinstance(cache, _NamespaceBase):
            return super().__new__(cls, cache._driver.cache, (*cache._names, name), _SyncNamespace._get)
        return super().__new__(
            cls, cache.cache if isinstance(cache, AsyncCache) else cache, (name,), _SyncNamespace._get
        )

    def __getnewargs__(self) -> tuple[Any, str]:
        return self.cache, self.name

    def __init__(self, cache: Any, name: str) -> None:
        self.cache = cache
        self.name = name

        is_nested = isinstance(cache, _NamespaceBase)
        # The names from the outermost namespace on, and the `Cache` or `AsyncCache` around them.
        self._names: tuple[str, ...] = (*cache._names, name) if is_nested else (name,)
        self._root: Any = cache._root if is_nested else cache
        self._driver: Driver = self._root._driver() if isinstance(self._root, AsyncCache) else SyncDriver(self._root)

    async def _path(self, purpose: Purpose) -> Path:
        return await find_path(self._driver, self._names, purpose)

    async def _prefix_call(self, method: str, args: list[Any], kwargs: dict[str, Any]) -> str:
        """Prefix the keys of a call, and return the prefix. Makes the generation keys outlive what it writes."""
        path = await find_path(self._driver, self._names, _FORWARDED[method])
        if method in _TTL_POSITIONS:
            position = _TTL_POSITIONS[method]
            ttl = args[position] if position is not None and position < len(args) else kwargs.get("ttl")
            await generation_keys.outlast(
                self._driver, path.generation_keys, None if ttl is None else _seconds("ttl", ttl)
            )

        parameter, add_prefix = _BULK_ARGUMENTS.get(method, ("key", _prefixed))
        if args:
            args[0] = add_prefix(path.prefix, args[0])
        elif parameter in kwargs:
            kwargs[parameter] = add_prefix(path.prefix, kwargs[parameter])
        return path.prefix

    def _guess_for_many(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Guess | None:
        """Return the guess for a usual call of `get_many`, whose keys can be read twice."""
        is_usual = len(args) == 1 and type(args[0]) in {list, tuple} and kwargs in ({}, {"on_error": "skip"})
        return Guess.of(self._driver.cache, self._names, args[0]) if is_usual else None

    async def _own_prefix(self) -> str:
        path = await self._path(Purpose.FILL)
        # The caller may write under the prefix without this namespace.
        with contextlib.suppress(CacheError):
            await generation_keys.outlast(self._driver, path.generation_keys, generation_keys.UNKNOWN_TTL_SECONDS)

        generation = path.prefix.rsplit(":", 2)[1]
        return f"{self.name}:{generation}:"

    async def _compute(self, key: str, factory: Callable[[], Any], no_hit: _NoHit, options: dict[str, Any]) -> Any:
        path = await find_path(self._driver, self._names, Purpose.FILL, no_hit.generation_keys)
        return await resume(self._driver, _prefixed(path.prefix, key), factory, no_hit, options, path)

    async def _get_or_compute_many(self, keys: Iterable[str], factory: Any, options: dict[str, Any]) -> Any:
        require_ttl("get_or_compute_many", options)
        policy = Policy.of_batch(**options)._replace(path=await self._path(Purpose.FILL))
        return await resolve_many(self._driver, keys, factory, policy)

    def fresh(self) -> Any:
        """See `Cache.fresh`: the block covers the whole cache."""
        return self._root.fresh()

    def clear_tag(self, tag: str) -> Any:
        """See `Cache.clear_tag`: a tag is the same in all namespaces."""
        return self._root.clear_tag(tag)

    def bypass(self) -> AbstractContextManager[None]:
        """See `Cache.bypass`: it applies to the whole cache."""
        return self._driver.cache.bypass()

    def add_tags(self, *tags: str) -> None:
        """See `Cache.add_tags`."""
        self._root.add_tags(*tags)

    def clear_tags(self, tags: Iterable[str]) -> Any:
        """See `Cache.clear_tags`."""
        return self._root.clear_tags(tags)

    def _value_of(self, key: str, found: tuple[Any, int]) -> Any:
        if self._driver.cache._guards_sets:
            misses.note_read(self._driver.cache, self._names, key, is_found=found[1] >= 0)
        return found[0]

    def memoize(self, *args: Any, **kwargs: Any) -> Any:
        """See `Cache.memoize`."""
        return memoizer(self._driver.cache, self._names, *args, **parse_values(kwargs))

    def __repr__(self) -> str:
        return f"<{self.name!r} of {self.cache!r}>"


def _refuse_pattern(timestamp: object) -> None:
    if isinstance(timestamp, str | bytes):
        raise TypeError(
            f"timestamp must be int or None, not {type(timestamp).__name__}; nothing was done. clear() takes no "
            "pattern. To delete a group of keys, store them in a nested namespace and clear that"
        )


def _without_none(**arguments: Any) -> dict[str, Any]:
    # The `get` of a subclass may not know them all.
    return {name: value for name, value in arguments.items() if value is not None}


class _SyncNamespace(_NamespaceBase):
    __slots__ = ()

    def _read_prefix(self) -> str:
        return run_sync(find_path(self._driver, self._names, Purpose.READ)).prefix

    def _get(self, key: str, default: Any, read_quorum: Any, copy: Any, seen: SeenGenerations) -> Any:
        """Continue a `get` whose prefix the native method could not find."""
        guess = Guess.of(self._driver.cache, self._names, [key]) if read_quorum is None else None
        if guess and (hits := guess.hits(self._root.get_many(guess.keys(), on_error="return"))) is not None:
            return hits.get(key, (default, -1))

        prefix = run_sync(find_path(self._driver, self._names, Purpose.READ, seen)).prefix
        return self._root.get(_prefixed(prefix, key), default, **_without_none(read_quorum=read_quorum, copy=copy))

    def prefix(self, *, only_reads: bool = False) -> str:
        """Return the current prefix of its keys. Each `clear` changes it.

        If its generation key was signed with a key that has since been dropped,
        the namespace is cleared. With `only_reads`, SerializationError is raised
        instead.
        """
        if only_reads:
            run_sync(self._path(Purpose.READ))
        return run_sync(self._own_prefix())

    def get_value(self, key: str, default: Any = None) -> Any:
        """See `Cache.get_value`."""
        return self._value_of(key, self.get(key, default))

    def path(self) -> str:
        """Return its full key prefix, including those of outer namespaces."""
        return run_sync(self._path(Purpose.FILL)).prefix

    def get_or_compute(self, key: str, factory: Callable[[], Any], **options: Any) -> Any:
        """See `Cache.get_or_compute`."""
        found = self._find_fresh(key, options)
        if type(found) is not _NoHit:
            return found

        _check_room_for_miss()
        return run_sync(self._compute(key, factory, found, options))

    def get_or_compute_many(self, keys: Iterable[str], factory: Callable[[list[str]], Any], **options: Any) -> Any:
        """See `Cache.get_or_compute_many`."""
        _check_room_for_miss()
        return run_sync(self._get_or_compute_many(keys, factory, options))

    def clear(self, timestamp: Any = None) -> int | None:
        """Invalidate all its entries with one write. See `Cache.clear`."""
        if timestamp is not None:
            _refuse_pattern(timestamp)
            return int(self.remove_many(iter(self), timestamp))
        return run_sync(generations.clear(self._driver, self._names))

    def awaited(self, cache: Any) -> Any:
        """Return the asyncio version of this namespace, on an `AsyncCache`."""
        return functools.reduce(AsyncNamespace, self._names, cache)

    def mapping(self, *, ttl: Any = None) -> Any:
        """See `Cache.mapping`."""
        return CacheMapping(self, ttl)  # type: ignore[arg-type]

    def namespace(self, name: str) -> Any:
        """Return a nested namespace. Clearing this one also clears it."""
        return Namespace(self, name)

    def now(self) -> int:
        """See `Cache.now`."""
        now: int = self._root.now()
        return now

    def __contains__(self, key: object) -> bool:
        return _prefixed(self._read_prefix(), key) in self._root

    def __iter__(self) -> Iterator[str]:
        prefix = self._read_prefix()
        return (key[len(prefix) :] for key in self._root if key.startswith(prefix))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __bool__(self) -> bool:
        return True


class _AsyncNamespace(_NamespaceBase):
    __slots__ = ()

    async def get(  # type: ignore[override]
        self, key: str, default: Any = None, *, read_quorum: Any = None, copy: Any = None
    ) -> Any:
        """See `Cache.get`."""
        found = self._get_here(key, default, read_quorum, copy)
        if type(found) is not _NoHit:
            return found

        guess = Guess.of(self._driver.cache, self._names, [key]) if read_quorum is None else None
        if guess and (hits := guess.hits(await self._root.get_many(guess.keys(), on_error="return"))) is not None:
            return hits.get(key, (default, -1))

        prefix = (await find_path(self._driver, self._names, Purpose.READ, found.generation_keys)).prefix
        return await self._root.get(
            _prefixed(prefix, key), default, **_without_none(read_quorum=read_quorum, copy=copy)
        )

    async def get_value(self, key: str, default: Any = None) -> Any:
        """See `Cache.get_value`."""
        return self._value_of(key, await self.get(key, default))

    async def prefix(self, *, only_reads: bool = False) -> str:
        """See `Namespace.prefix`."""
        if only_reads:
            await self._path(Purpose.READ)
        return await self._own_prefix()

    async def path(self) -> str:
        """See `Namespace.path`."""
        return (await self._path(Purpose.FILL)).prefix

    async def get_or_compute(self, key: str, factory: Callable[[], Any], **options: Any) -> Any:
        """See `AsyncCache.get_or_compute`."""
        found = self._find_fresh(key, options)
        return await run_async(self._compute(key, factory, found, options)) if type(found) is _NoHit else found

    async def get_or_compute_many(
        self, keys: Iterable[str], factory: Callable[[list[str]], Any], **options: Any
    ) -> Any:
        """See `AsyncCache.get_or_compute_many`."""
        return await run_async(self._get_or_compute_many(keys, factory, options))

    async def clear(self, timestamp: Any = None) -> int | None:
        """See `Namespace.clear`."""
        if timestamp is not None:
            _refuse_pattern(timestamp)
            return int(await self.remove_many([key async for key in self], timestamp))
        await generations.clear(self._driver, self._names)
        return None

    def namespace(self, name: str) -> Any:
        """Return a nested namespace. Clearing this one also clears it."""
        return AsyncNamespace(self, name)

    async def contains(self, key: str) -> bool:
        """See `AsyncCache.contains`."""
        path = await self._path(Purpose.READ)
        return await self._driver.contains(_prefixed(path.prefix, key))

    async def count(self) -> int:
        """See `AsyncCache.count`. It looks at every key of the cache."""
        return len([key async for key in self])

    async def __aiter__(self) -> AsyncIterator[str]:
        prefix = (await self._path(Purpose.READ)).prefix
        async for key in self._root:
            if key.startswith(prefix):
                yield key[len(prefix) :]


def _without_prefix(method: str, prefix: str, result: Any) -> Any:
    if method == "get_many":
        return {key[len(prefix) :]: entry for key, entry in result.items()}
    return [key[len(prefix) :] for key in result] if method == "put_many" else result


def _sync_method(name: str) -> Any:
    def call(self: _SyncNamespace, /, *args: Any, **kwargs: Any) -> Any:
        if name in _GUARDED and self._driver.cache._guards_sets:
            return run_sync(getattr(GuardedCalls(self._driver, self._names), name)(*args, **kwargs))

        guess = self._guess_for_many(args, kwargs) if name == "get_many" else None
        if guess and (hits := guess.hits(self._root.get_many(guess.keys(), on_error="return"))) is not None:
            return hits

        prefixed_args = list(args)
        prefix = run_sync(self._prefix_call(name, prefixed_args, kwargs))
        result = getattr(self._root, name)(*prefixed_args, **kwargs)
        return _without_prefix(name, prefix, result)

    return call


def _async_method(name: str) -> Any:
    async def call(self: _AsyncNamespace, /, *args: Any, **kwargs: Any) -> Any:
        if name in _GUARDED and self._driver.cache._guards_sets:
            return await getattr(GuardedCalls(self._driver, self._names), name)(*args, **kwargs)

        guess = self._guess_for_many(args, kwargs) if name == "get_many" else None
        if guess and (hits := guess.hits(await self._root.get_many(guess.keys(), on_error="return"))) is not None:
            return hits

        prefixed_args = list(args)
        prefix = await self._prefix_call(name, prefixed_args, kwargs)
        result = await getattr(self._root, name)(*prefixed_args, **kwargs)
        return _without_prefix(name, prefix, result)

    return call


def _signature_of(method: Callable[..., Any]) -> inspect.Signature:
    signature = inspect.signature(method)
    if method.__name__ not in _BULK_ARGUMENTS:
        return signature

    # Their released signatures end with `**kwargs`, which reach the method of a subclass of the cache.
    kwargs = inspect.Parameter("kwargs", inspect.Parameter.VAR_KEYWORD)
    return signature.replace(parameters=[*signature.parameters.values(), kwargs])


for _namespace_class, _cache_class, _make_method in (
    (_SyncNamespace, Cache, _sync_method),
    (_AsyncNamespace, AsyncCache, _async_method),
):
    for _name in _FORWARDED:
        setattr(_namespace_class, _name, _make_method(_name))

    for _name in (*_FORWARDED, "get_value", "get_or_compute", "get_or_compute_many"):
        _original = getattr(_cache_class, _name)
        _forwarder = getattr(_namespace_class, _name)
        _forwarder.__name__ = _name
        _forwarder.__doc__ = _original.__doc__
        _forwarder.__signature__ = _signature_of(_original)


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
    _method.__name__ = "namespace"
    _method.__qualname__ = f"{_class.__name__}.namespace"
    setattr(_class, _method.__name__, _method)
