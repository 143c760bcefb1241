"""`cache.memoize`: a function whose results are kept.

report("ada")  ->  its key (_arguments.py)  ->  a hit: a copy of the result
                                            ->  a miss: `get_or_compute`, so that one computes for all
"""

from __future__ import annotations

import functools
import inspect
import sys
from itertools import count
from types import MethodType
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, ParamSpec, Self, TypeVar

from ._compute.call_keys import CHARS_MAX, Arguments
from ._compute.get_or_compute import handed_out, renewed, resolve
from ._compute.policy import Plan, names_of
from ._compute.sync_driver import OfThreads, at_once
from ._core import Cache, QuorumError, SerializationError, _Memo
from .aio import AsyncCache

if TYPE_CHECKING:
    from collections.abc import Callable

    from .namespace import Namespace

_Given = ParamSpec("_Given")
_Result = TypeVar("_Result")

# An hour: who computes for longer may store what was read before `invalidate_all`.
_CLEARED_SECONDS = 3600.0


class MemoizeInfo(NamedTuple):
    """What a memoized function did in this process."""

    hits: int
    """Calls that were answered from the cache."""
    misses: int
    """Calls that were not: they computed, or waited for who did."""


class Memoized(_Memo, Generic[_Given, _Result]):
    """A function whose results are kept in a cache. It is called as before.

    What else it has takes the arguments of a call: `key_for`, `invalidate`
    and `refresh`; and none: `invalidate_all`, `cache_info`.
    """

    __wrapped__: Callable[_Given, _Result]

    def __new__(
        cls,
        cache: Cache[Any],
        function: Callable[_Given, _Result],
        arguments: Arguments,
        plan: Plan,
        space: Namespace[Any] | None = None,
    ) -> Self:
        """See `memoized`."""
        is_simple = len(arguments.endings) > 1 and plan.is_plain and space is None
        ending = arguments.endings[1] if is_simple else None
        room = CHARS_MAX - 2 - len(ending or "")
        # The most usual call, with one short text, is told apart there.
        return super().__new__(cls, cache, arguments.opening, None if ending is None else f"{ending})", max(0, room))

    def __init__(
        self,
        cache: Cache[Any],
        function: Callable[_Given, _Result],
        arguments: Arguments,
        plan: Plan,
        space: Namespace[Any] | None = None,
    ) -> None:
        functools.update_wrapper(self, function)
        self._cache, self._function, self._arguments, self._space = cache, function, arguments, space
        self._cleared = f"{arguments.name}!"
        self._plan = plan._replace(cleared=self._cleared)
        self._calls, self._misses = count(), count()
        # Makes the tags of a result from the arguments of its call.
        self._tags_of: Callable[..., Any] | None = None

    if TYPE_CHECKING:

        def __call__(self, /, *given: _Given.args, **named: _Given.kwargs) -> _Result:
            """Return what the function returned for these arguments, or call it."""

    def _path(self) -> str:
        """Return how its keys begin: those of a namespace have a name before them."""
        return "" if self._space is None else self._space.path()

    def _key(self, given: tuple[Any, ...], named: dict[str, Any]) -> str:
        text = self._arguments.text(given, named)
        return text if self._space is None else self._path() + text

    def _plan_of(self, key: str, factory: functools.partial[Any]) -> Plan:
        """Return how the result of this call is computed."""
        plan = self._plan
        if self._space is not None:
            plan = plan._replace(cleared=key[: key.index(self._arguments.opening)] + self._cleared)
        if self._tags_of is not None:
            plan = plan._replace(tags=names_of(self._tags_of(*factory.args, **factory.keywords)))
        return plan

    def _call(self, /, *given: _Given.args, **named: _Given.kwargs) -> Any:
        key = self._key(given, named)
        try:
            found = self._cache.get(key)
        except (SerializationError, QuorumError):
            found = None
        return self._end(key, found, functools.partial(self._function, *given, **named))

    def _missed(self, /, *given: _Given.args, **named: _Given.kwargs) -> Any:
        return self._end(self._key(given, named), None, functools.partial(self._function, *given, **named))

    def _end(self, key: str, found: tuple[Any, int] | None, factory: functools.partial[Any]) -> Any:
        next(self._calls)
        if found is None or found[1] < 0:
            next(self._misses)
        elif self._plan.is_plain:
            return found[0]
        answer = resolve(OfThreads(self._cache), key, factory, self._plan_of(key, factory), found)
        return handed_out(at_once(answer))

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        """Return the method of an instance."""
        return self if instance is None else BoundMemoized(self, instance)

    def key_for(self, *given: _Given.args, **named: _Given.kwargs) -> str:
        """Return the key of a call: the same in every process."""
        return self._key(given, named)

    def invalidate(self, *given: _Given.args, **named: _Given.kwargs) -> Any:
        """Forget the result of a call. Returns whether there was one. What is being computed meanwhile is not kept."""
        return self._cache.remove(self.key_for(*given, **named))

    def refresh(self, *given: _Given.args, **named: _Given.kwargs) -> _Result:
        """Call the function now, keep what it returns, and return that."""
        factory = functools.partial(self._function, *given, **named)
        key = self.key_for(*given, **named)
        answer = renewed(OfThreads(self._cache), key, factory, self._plan_of(key, factory))
        result: _Result = handed_out(at_once(answer))
        return result

    def invalidate_all(self) -> Any:
        """Forget the results of all calls, in every process that shares the cache. Returns how many there were.

        It looks at every key of the cache.
        """
        before, path = self._cache.now(), self._path()
        # Whoever computes now finds this when it has put its result, or is found here.
        self._cache.put(path + self._cleared, True, before, ttl=_CLEARED_SECONDS)
        opening = path + self._arguments.opening
        return self._cache.remove_many((key for key in self._cache if key.startswith(opening)), before)

    def cache_info(self) -> MemoizeInfo:
        """Return how many calls of this process found a result, and how many did not."""
        calls, misses = (_counted(counter) for counter in (self._calls, self._misses))
        return MemoizeInfo(self._hits + max(0, calls - misses), misses)

    def __repr__(self) -> str:
        return f"<{self._arguments.name}, memoized>"

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, _: Any) -> Self:
        return self

    def __reduce__(self) -> str:
        # By its name, as any function.
        return self._function.__qualname__


def _counted(counter: count[int]) -> int:
    # What it would say next. Counting with it is one step, whatever other threads do.
    return int(repr(counter)[len("count(") : -1])


class MemoizedCoroutine(Memoized[_Given, _Result]):
    """The same of a coroutine function: `invalidate`, `refresh` and `invalidate_all` are awaited, too."""

    def __init__(
        self,
        cache: Cache[Any],
        function: Any,
        arguments: Arguments,
        plan: Plan,
        space: Namespace[Any] | None = None,
    ) -> None:
        super().__init__(cache, function, arguments, plan, space)
        self._awaited = AsyncCache(cache)
        self._awaited_space = None if space is None else space.awaited(self._awaited)
        _mark_coroutine_function(self)

    def __call__(self, /, *given: _Given.args, **named: _Given.kwargs) -> Any:
        """Return a coroutine for the result."""
        return self._await(self._arguments.text(given, named), functools.partial(self._function, *given, **named))

    async def _path_awaited(self) -> str:
        return "" if self._awaited_space is None else await self._awaited_space.path()

    async def _await(self, text: str, factory: functools.partial[Any]) -> Any:
        key = await self._path_awaited() + text
        next(self._calls)
        try:
            found = await self._awaited.get(key)
        except (SerializationError, QuorumError):
            found = None
        if found is None or found[1] < 0:
            next(self._misses)
        elif self._plan.is_plain:
            return found[0]
        from ._compute.async_driver import OfTasks

        return handed_out(await resolve(OfTasks(self._awaited), key, factory, self._plan_of(key, factory), found))

    async def invalidate(self, *given: _Given.args, **named: _Given.kwargs) -> bool:
        """See `Memoized.invalidate`."""
        return await self._awaited.remove(await self._path_awaited() + self._arguments.text(given, named))

    async def refresh(  # type: ignore[override]
        self, *given: _Given.args, **named: _Given.kwargs
    ) -> Any:
        """See `Memoized.refresh`."""
        from ._compute.async_driver import OfTasks

        factory = functools.partial(self._function, *given, **named)
        key = await self._path_awaited() + self._arguments.text(given, named)
        return handed_out(await renewed(OfTasks(self._awaited), key, factory, self._plan_of(key, factory)))

    async def invalidate_all(self) -> int:
        """See `Memoized.invalidate_all`."""
        before, path = self._cache.now(), await self._path_awaited()
        await self._awaited.put(path + self._cleared, True, before, ttl=_CLEARED_SECONDS)
        opening = path + self._arguments.opening
        return await self._awaited.remove_many([key async for key in self._awaited if key.startswith(opening)], before)


def _mark_coroutine_function(function: Any) -> None:
    """Have frameworks see that what it returns is to be awaited."""
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(function)
    else:
        from asyncio import coroutines

        function._is_coroutine = coroutines._is_coroutine  # type: ignore[attr-defined]


class BoundMemoized:
    """A memoized method of an instance: all that `Memoized` has, without the instance among the arguments."""

    def __init__(self, memoized: Memoized[..., Any], instance: Any) -> None:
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
            _mark_coroutine_function(self)

    def __call__(self, /, *given: Any, **named: Any) -> Any:
        """See `Memoized`; and so all others."""
        return self._memoized(self.__self__, *given, **named)

    def key_for(self, *given: Any, **named: Any) -> str:
        return self._memoized.key_for(self.__self__, *given, **named)

    def invalidate(self, *given: Any, **named: Any) -> Any:
        return self._memoized.invalidate(self.__self__, *given, **named)

    def refresh(self, *given: Any, **named: Any) -> Any:
        return self._memoized.refresh(self.__self__, *given, **named)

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
    """A memoized method of a class."""

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        return BoundMemoized(self.__func__, type(instance) if owner is None else owner)  # type: ignore[arg-type]


def memoizer(
    cache: Cache[Any],
    space: Namespace[Any] | None = None,
    *,
    key: Any = None,
    version: object = None,
    tags: Any = (),
    **how: Any,
) -> Callable[[Any], Any]:
    """Return what `Cache.memoize` does; with a namespace, for its keys."""
    if key is not None and not callable(key):
        raise TypeError(f"key must be a function of the same arguments, not {type(key).__name__}; nothing was done")
    plan = Plan.of(**how, tags=() if callable(tags) else tags)
    tags_of = tags if callable(tags) else None
    return lambda function: memoized(cache, function, version, key, plan, tags_of, space)


def memoized(
    cache: Cache[Any],
    function: Any,
    version: object,
    key: Callable[..., object] | None,
    plan: Plan,
    tags_of: Callable[..., Any] | None,
    space: Namespace[Any] | None,
) -> Any:
    """Return the function with its results kept. Raises TypeError for what returns no result to keep."""
    if isinstance(function, (classmethod, staticmethod)):
        kind_of_method = _ClassMethod if isinstance(function, classmethod) else staticmethod
        return kind_of_method(memoized(cache, function.__func__, version, key, plan, tags_of, space))
    if not callable(function):
        raise TypeError(
            f"memoize is for functions, not {type(function).__name__}: write @cache.memoize(ttl=60) above a def"
        )
    if isinstance(function, (Memoized, BoundMemoized)):
        raise TypeError(f"{function!r} is memoized already")
    if not hasattr(function, "__qualname__") or inspect.isclass(function):
        raise TypeError(f"memoize is for functions, and {function!r} is none: call it in a def, and memoize that")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(
            f"{function.__qualname__} is a generator, which can be read once: return a list to have it memoized"
        )
    arguments = Arguments(function, version, key)
    kind = MemoizedCoroutine if inspect.iscoroutinefunction(function) else Memoized
    kept = kind(cache, function, arguments, plan, space)
    kept._tags_of = tags_of
    return kept
