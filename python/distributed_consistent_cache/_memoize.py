"""`Cache.memoize`: wrappers that cache the results of a function.

A call builds its key (`_keys/`). A hit returns a copy of the result. A miss goes through
`get_or_compute`, which gives it stampede protection.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Coroutine
from itertools import count
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any, Concatenate, Generic, NamedTuple, ParamSpec, Self, TypeVar, overload

from ._compute.get_or_compute import recompute, resolve, unwrap
from ._compute.policy import Policy, parse_tags
from ._compute.sync_driver import SyncDriver, run_sync
from ._core import Cache, QuorumError, SerializationError, _Memo
from ._hints import unexpected_keyword
from ._keys.calls import KeyBuilder, parse_ignore
from ._keys.text import CHARS_MAX
from .aio import AsyncCache

if TYPE_CHECKING:
    from collections.abc import Callable

    from .namespace import Namespace

_Params = ParamSpec("_Params")
_Result = TypeVar("_Result")
# The parameters of a method after the first, and the instance that it is bound to.
_Rest = ParamSpec("_Rest")
_Instance = TypeVar("_Instance")

# The default of an argument for which None has a meaning.
OMITTED: Any = type("Omitted", (), {"__repr__": lambda _: "..."})()
_POLICY_OPTIONS = frozenset(inspect.signature(Policy.of).parameters)

# The TTL of the marker that `invalidate_all` writes. A computation that takes longer may store an outdated result.
_CLEARED_SECONDS = 3600.0


class MemoizeInfo(NamedTuple):
    """Statistics of a memoized function in this process."""

    hits: int
    """Calls that were served from the cache."""
    misses: int
    """Calls that computed the result, or waited for another call to compute it."""


class Memoized(_Memo, Generic[_Params, _Result]):
    """A function whose results are cached. Call it like the original.

    `key_for`, `invalidate` and `refresh` take the arguments of a call. `invalidate_all` and `cache_info` take none.
    """

    __wrapped__: Callable[_Params, _Result]

    def __new__(
        cls,
        cache: Cache[Any],
        function: Callable[_Params, _Result],
        key_builder: KeyBuilder,
        policy: Policy,
        namespace: Namespace[Any] | None = None,
    ) -> Self:
        """See `memoized`."""
        is_simple = policy.serves_any_hit and namespace is None
        suffix = key_builder.suffix_of_one_argument if is_simple else None
        room = CHARS_MAX - 2 - len(suffix or "")
        # The native base class builds the key for the most common call, which has one short str argument.
        return super().__new__(cls, cache, key_builder.prefix, None if suffix is None else f"{suffix})", max(0, room))

    def __init__(
        self,
        cache: Cache[Any],
        function: Callable[_Params, _Result],
        key_builder: KeyBuilder,
        policy: Policy,
        namespace: Namespace[Any] | None = None,
    ) -> None:
        functools.update_wrapper(self, function)
        _copy_function_attributes(self, function)
        self._cache, self._function, self._key_builder, self._namespace = cache, function, key_builder, namespace
        self._cleared = f"{key_builder.name}!"
        self._policy = policy._replace(cleared=self._cleared)
        self._calls, self._misses = count(), count()
        # Computes the tags of a result from the arguments of its call.
        self._tags_of: Callable[..., Any] | None = None

    if TYPE_CHECKING:

        def __call__(self, /, *args: _Params.args, **kwargs: _Params.kwargs) -> _Result:
            """Return the cached result for these arguments, or call the function."""

    else:

        @property
        def __class__(self) -> type:
            # pydantic takes everything in a class body for a field, unless it is an instance of FunctionType.
            function = self.__dict__.get("_function")
            scope = function.__qualname__.rpartition(".")[0] if type(function) is FunctionType else ""
            return FunctionType if scope and not scope.endswith(">") else type(self)

    def _path(self) -> str:
        """Return the key prefix of its namespace, or "" if it has none."""
        return "" if self._namespace is None else self._namespace.path()

    def _key(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        text = self._key_builder.text(args, kwargs)
        return text if self._namespace is None else self._path() + text

    def _policy_of(self, key: str, factory: functools.partial[Any]) -> Policy:
        """Return the policy for one call."""
        policy = self._policy
        if self._namespace is not None:
            policy = policy._replace(cleared=key[: key.index(self._key_builder.prefix)] + self._cleared)
        if self._tags_of is not None:
            policy = policy._replace(tags=parse_tags(self._tags_of(*factory.args, **factory.keywords)))
        return policy

    def _call(self, /, *args: _Params.args, **kwargs: _Params.kwargs) -> Any:
        key = self._key(args, kwargs)
        try:
            found = self._cache.get(key)
        except (SerializationError, QuorumError):
            found = None
        return self._resolve(key, found, functools.partial(self._function, *args, **kwargs))

    def _missed(self, /, *args: _Params.args, **kwargs: _Params.kwargs) -> Any:
        return self._resolve(self._key(args, kwargs), None, functools.partial(self._function, *args, **kwargs))

    def _resolve(self, key: str, found: tuple[Any, int] | None, factory: functools.partial[Any]) -> Any:
        next(self._calls)
        if found is None or found[1] < 0:
            next(self._misses)
        elif self._policy.serves_any_hit:
            return found[0]
        coroutine = resolve(SyncDriver(self._cache), key, factory, self._policy_of(key, factory), found)
        return unwrap(run_sync(coroutine))

    # In order: a class method, a method of a class, a method of an instance, a static method.
    @overload
    def __get__(  # type: ignore[misc]
        self: Callable[Concatenate[type[_Instance], _Rest], _Result], instance: object, owner: type[_Instance]
    ) -> BoundMemoized[_Rest, _Result]: ...
    @overload
    def __get__(self, instance: None, owner: type | None = None) -> Self: ...
    @overload
    def __get__(
        self: Callable[Concatenate[_Instance, _Rest], _Result], instance: _Instance, owner: type | None = None
    ) -> BoundMemoized[_Rest, _Result]: ...
    @overload
    def __get__(self, instance: object, owner: type | None = None) -> Self: ...
    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        """Bind the function to an instance."""
        return self if instance is None else BoundMemoized(self, instance)

    def key_for(self, *args: _Params.args, **kwargs: _Params.kwargs) -> str:
        """Return the cache key of a call. It is the same in every process."""
        return self._key(args, kwargs)

    def invalidate(self, *args: _Params.args, **kwargs: _Params.kwargs) -> Any:
        """Invalidate the result of a call, including one being computed. Returns whether a result was cached."""
        return self._cache.remove(self.key_for(*args, **kwargs))

    def refresh(self, *args: _Params.args, **kwargs: _Params.kwargs) -> _Result:
        """Call the function now, then store and return its result."""
        factory = functools.partial(self._function, *args, **kwargs)
        key = self.key_for(*args, **kwargs)
        coroutine = recompute(SyncDriver(self._cache), key, factory, self._policy_of(key, factory))
        result: _Result = unwrap(run_sync(coroutine))
        return result

    def invalidate_all(self) -> Any:
        """Invalidate the results of all calls, in every process that shares the cache. Returns their number.

        It scans all keys of the cache.
        """
        before, path = self._cache.now(), self._path()
        # A concurrent computation either sees this marker after its put, or its entry is found by the scan below.
        self._cache.put(path + self._cleared, True, before, ttl=_CLEARED_SECONDS)
        prefix = path + self._key_builder.prefix
        return self._cache.remove_many((key for key in self._cache if key.startswith(prefix)), before)

    def cache_info(self) -> MemoizeInfo:
        """Return the number of hits and misses in this process."""
        calls, misses = (_peek(counter) for counter in (self._calls, self._misses))
        return MemoizeInfo(self._hits + max(0, calls - misses), misses)

    def __repr__(self) -> str:
        return f"<{self._key_builder.name}, memoized>"

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, _: Any) -> Self:
        return self

    def __reduce__(self) -> str:
        # Pickle by name, like any function.
        return self._function.__qualname__


def _peek(counter: count[int]) -> int:
    # Read the counter without advancing it. `itertools.count` is used because its increment is atomic.
    return int(repr(counter)[len("count(") : -1])


class MemoizedCoroutine(Memoized[_Params, Coroutine[Any, Any, _Result]]):
    """A memoized coroutine function. `invalidate`, `refresh` and `invalidate_all` must be awaited too."""

    def __init__(
        self,
        cache: Cache[Any],
        function: Any,
        key_builder: KeyBuilder,
        policy: Policy,
        namespace: Namespace[Any] | None = None,
    ) -> None:
        super().__init__(cache, function, key_builder, policy, namespace)
        self._async_cache = AsyncCache(cache)
        self._async_namespace = None if namespace is None else namespace.awaited(self._async_cache)
        _mark_coroutine_function(self)

    def __call__(self, /, *args: _Params.args, **kwargs: _Params.kwargs) -> Coroutine[Any, Any, _Result]:
        """Return a coroutine for the result."""
        return self._await(self._key_builder.text(args, kwargs), functools.partial(self._function, *args, **kwargs))

    async def _async_path(self) -> str:
        return "" if self._async_namespace is None else await self._async_namespace.path()

    async def _await(self, text: str, factory: functools.partial[Any]) -> Any:
        key = await self._async_path() + text
        next(self._calls)
        try:
            found = await self._async_cache.get(key)
        except (SerializationError, QuorumError):
            found = None
        if found is None or found[1] < 0:
            next(self._misses)
        elif self._policy.serves_any_hit:
            return found[0]
        from ._compute.async_driver import AsyncDriver

        return unwrap(await resolve(AsyncDriver(self._async_cache), key, factory, self._policy_of(key, factory), found))

    async def invalidate(self, *args: _Params.args, **kwargs: _Params.kwargs) -> bool:
        """See `Memoized.invalidate`."""
        return await self._async_cache.remove(await self._async_path() + self._key_builder.text(args, kwargs))

    async def refresh(self, *args: _Params.args, **kwargs: _Params.kwargs) -> _Result:
        """See `Memoized.refresh`."""
        from ._compute.async_driver import AsyncDriver

        factory = functools.partial(self._function, *args, **kwargs)
        key = await self._async_path() + self._key_builder.text(args, kwargs)
        driver = AsyncDriver(self._async_cache)
        result: _Result = unwrap(await recompute(driver, key, factory, self._policy_of(key, factory)))
        return result

    async def invalidate_all(self) -> int:
        """See `Memoized.invalidate_all`."""
        before, path = self._cache.now(), await self._async_path()
        await self._async_cache.put(path + self._cleared, True, before, ttl=_CLEARED_SECONDS)
        prefix = path + self._key_builder.prefix
        return await self._async_cache.remove_many(
            [key async for key in self._async_cache if key.startswith(prefix)], before
        )


def _copy_function_attributes(wrapper: Any, function: Any) -> None:
    """Make a wrapper look like a function to `inspect`, which on 3.11 finds coroutine functions by their code."""
    for name in ("__code__", "__defaults__", "__kwdefaults__", "__globals__", "__closure__"):
        if hasattr(function, name):
            setattr(wrapper, name, getattr(function, name))


def _mark_coroutine_function(function: Any) -> None:
    """Mark a callable as a coroutine function, so that frameworks await its result."""
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(function)
    else:
        from asyncio import coroutines

        function._is_coroutine = coroutines._is_coroutine  # type: ignore[attr-defined]


class BoundMemoized(Generic[_Params, _Result]):
    """A memoized method bound to an instance. It has the methods of `Memoized`, without the `self` argument."""

    def __init__(self, memoized: Memoized[..., _Result], instance: Any) -> None:
        self._memoized, self.__self__ = memoized, instance
        self.__func__ = memoized
        self.__wrapped__ = MethodType(memoized.__wrapped__, instance)
        function = memoized.__wrapped__
        self.__name__, self.__qualname__, self.__module__ = (
            *(function.__name__, function.__qualname__),
            function.__module__,
        )
        self.__doc__ = memoized.__doc__
        if isinstance(memoized, MemoizedCoroutine):
            _copy_function_attributes(self, function)
            _mark_coroutine_function(self)

    def __call__(self, /, *args: _Params.args, **kwargs: _Params.kwargs) -> _Result:
        """Call the method through the cache."""
        return self._memoized(self.__self__, *args, **kwargs)

    def key_for(self, *args: _Params.args, **kwargs: _Params.kwargs) -> str:
        return self._memoized.key_for(self.__self__, *args, **kwargs)

    def invalidate(self, *args: _Params.args, **kwargs: _Params.kwargs) -> Any:
        return self._memoized.invalidate(self.__self__, *args, **kwargs)

    def refresh(self, *args: _Params.args, **kwargs: _Params.kwargs) -> _Result:
        return self._memoized.refresh(self.__self__, *args, **kwargs)

    def invalidate_all(self) -> Any:
        return self._memoized.invalidate_all()

    def cache_info(self) -> MemoizeInfo:
        return self._memoized.cache_info()

    def __repr__(self) -> str:
        return f"<{self._memoized!r} of {self.__self__!r}>"

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, BoundMemoized):
            return NotImplemented
        return self._memoized is other._memoized and self.__self__ is other.__self__

    def __hash__(self) -> int:
        return hash((id(self._memoized), id(self.__self__)))


class _ClassMethod(classmethod):  # type: ignore[type-arg]
    """A memoized class method."""

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        return BoundMemoized(self.__func__, type(instance) if owner is None else owner)  # type: ignore[arg-type]


def memoizer(
    cache: Cache[Any],
    namespace: Namespace[Any] | None,
    function: Any = None,
    /,
    *,
    ttl: Any = OMITTED,
    key: Any = None,
    ignore: Any = (),
    version: object = None,
    tags: Any = (),
    **kwargs: Any,
) -> Any:
    """Return the decorator of `Cache.memoize`, or apply it to `function`. A namespace stores the results."""
    if unknown := {name: value for name, value in kwargs.items() if name not in _POLICY_OPTIONS}:
        raise unexpected_keyword("memoize", unknown)
    if ttl is OMITTED and kwargs.get("timeout") is not None:
        raise TypeError(
            "timeout is how long a caller waits for another's computation; nothing was done. "
            "For an expiry time, write @cache.memoize(ttl=60). For the default_ttl, add ttl=None"
        )
    if key is not None and not callable(key):
        raise TypeError(f"key must be a function of the same arguments, not {type(key).__name__}; nothing was done")
    policy = Policy.of(None if ttl is OMITTED else ttl, **kwargs, tags=() if callable(tags) else tags)
    tags_of = tags if callable(tags) else None
    key_builder_of = functools.partial(KeyBuilder, cache, version=version, key=key, ignore=parse_ignore(ignore))

    def decorate(function: Any) -> Any:
        return memoized(cache, function, key_builder_of, policy, tags_of, namespace)

    return decorate if function is None else decorate(function)


def memoized(
    cache: Cache[Any],
    function: Any,
    key_builder_of: Callable[[Any], KeyBuilder],
    policy: Policy,
    tags_of: Callable[..., Any] | None,
    namespace: Namespace[Any] | None,
) -> Any:
    """Return the memoized function. Raises TypeError for anything whose results cannot be cached."""
    if isinstance(function, (classmethod, staticmethod)):
        kind_of_method = _ClassMethod if isinstance(function, classmethod) else staticmethod
        return kind_of_method(memoized(cache, function.__func__, key_builder_of, policy, tags_of, namespace))
    if not callable(function):
        raise TypeError(
            f"memoize is for functions, not {type(function).__name__}: write @cache.memoize(ttl=60) above a def"
        )
    if isinstance(function, (Memoized, BoundMemoized)):
        raise TypeError(f"{function!r} is already memoized")
    if not hasattr(function, "__qualname__") or inspect.isclass(function):
        raise TypeError(f"memoize is for functions, and {function!r} is not one: wrap it in a def and memoize that")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(
            f"{function.__qualname__} is a generator, which can be consumed only once: return a list instead"
        )
    key_builder = key_builder_of(function)
    kind = MemoizedCoroutine if inspect.iscoroutinefunction(function) else Memoized
    wrapper: Memoized[..., Any] = kind(cache, function, key_builder, policy, namespace)
    wrapper._tags_of = tags_of
    return wrapper
