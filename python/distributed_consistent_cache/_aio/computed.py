"""The methods of `AsyncCache` that compute values, and invalidate them by their tags."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypeVar, overload

from .._compute.get_or_compute import resolve_many, resume
from .._compute.policy import NEVER_FRESH, Policy
from .._core import _ComputeOps, _NoHit
from .._drivers.runner import run_async
from .._operations import generation_keys
from .base import _AsyncCacheBase

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
    from contextlib import AbstractContextManager

    from .._core import (
        _Factory,
        _Memoize,
        _Seconds,
    )
    from .._memoize.wrappers import Memoized, MemoizedCoroutine

_Value = TypeVar("_Value")
_Result = TypeVar("_Result")
_Params = ParamSpec("_Params")


class _ComputeMethods(_AsyncCacheBase[_Value]):
    @overload
    async def get_or_compute(
        self,
        key: str,
        factory: _Factory[Awaitable[_Result], Awaitable[_Value]],
        *,
        ttl: _Seconds | Callable[[_Result], _Seconds | None] | None,
        stale: _Seconds | None = None,
        refresh_ahead: float | None = None,
        on_error: Literal["raise", "stale"] = "raise",
        timeout: _Seconds | None = None,
        jitter: float = 0.0,
        negative_ttl: _Seconds | None = None,
        tags: Iterable[str] = (),
        copy: bool | None = None,
        verify: float = 0.0,
        inherit: bool = True,
        soft_timeout: _Seconds | None = None,
    ) -> _Result: ...
    @overload
    async def get_or_compute(
        self,
        key: str,
        factory: _Factory[Awaitable[_Result] | _Result, Awaitable[_Value] | _Value],
        *,
        ttl: _Seconds | Callable[[_Result], _Seconds | None] | None,
        stale: _Seconds | None = None,
        refresh_ahead: float | None = None,
        on_error: Literal["raise", "stale"] = "raise",
        timeout: _Seconds | None = None,
        jitter: float = 0.0,
        negative_ttl: _Seconds | None = None,
        tags: Iterable[str] = (),
        copy: bool | None = None,
        verify: float = 0.0,
        inherit: bool = True,
        soft_timeout: _Seconds | None = None,
    ) -> _Result: ...
    async def get_or_compute(
        self,
        key: str,
        factory: Callable[[], Awaitable[Any] | Any],
        *,
        ttl: _Seconds | Callable[[Any], _Seconds | None] | None,
        stale: _Seconds | None = None,
        refresh_ahead: float | None = None,
        on_error: Literal["raise", "stale"] = "raise",
        timeout: _Seconds | None = None,
        jitter: float = 0.0,
        negative_ttl: _Seconds | None = None,
        tags: Iterable[str] = (),
        copy: bool | None = None,
        verify: float = 0.0,
        inherit: bool = True,
        soft_timeout: _Seconds | None = None,
    ) -> Any:
        """See `Cache.get_or_compute`.

        factory: a coroutine function, or one that returns at once.
        """
        if verify:
            outcome = _ComputeOps.find_fresh(self.cache, key, *NEVER_FRESH, copy)
        else:
            outcome = _ComputeOps.find_fresh(self.cache, key, ttl, stale, refresh_ahead, copy)
        if type(outcome) is not _NoHit:
            return outcome

        options = {
            "ttl": ttl,
            "stale": stale,
            "refresh_ahead": refresh_ahead,
            "on_error": on_error,
            "timeout": timeout,
            "jitter": jitter,
            "negative_ttl": negative_ttl,
            "tags": tags,
            "copy": copy,
            "verify": verify,
            "inherit": inherit,
            "soft_timeout": soft_timeout,
        }
        return await run_async(resume(self._driver(), key, factory, outcome, options))

    async def get_or_compute_many(
        self,
        keys: Iterable[str],
        factory: Callable[[list[str]], Awaitable[Mapping[str, _Value]] | Mapping[str, _Value]],
        *,
        ttl: _Seconds | Callable[[_Value], _Seconds | None] | None,
        tags: Iterable[str] | Callable[[str], Iterable[str]] = (),
        **options: Any,
    ) -> dict[str, _Value]:
        """See `Cache.get_or_compute_many`.

        factory: a coroutine function, or one that returns at once.
        """
        policy = Policy.of_batch(ttl, tags, **options)
        values: dict[str, _Value] = await run_async(resolve_many(self._driver(), keys, factory, policy))
        return values

    @overload
    def memoize(
        self, function: Callable[_Params, Coroutine[Any, Any, _Result]], /, **kwargs: Any
    ) -> MemoizedCoroutine[_Params, _Result]: ...
    @overload
    def memoize(self, function: Callable[_Params, _Result], /, **kwargs: Any) -> Memoized[_Params, _Result]: ...
    @overload
    def memoize(self, /, **kwargs: Any) -> _Memoize: ...
    def memoize(self, /, *args: Any, **kwargs: Any) -> Any:
        """See `Cache.memoize`, which is for coroutine functions, too."""
        return self.cache.memoize(*args, **kwargs)

    def bypass(self) -> AbstractContextManager[None]:
        """See `Cache.bypass`. Use it in a plain `with`."""
        return self.cache.bypass()

    def add_tags(self, *tags: str) -> None:
        """See `Cache.add_tags`. It does not wait, so it is not awaited."""
        self.cache.add_tags(*tags)

    async def clear_tag(self, tag: str) -> None:
        """See `Cache.clear_tag`."""
        await generation_keys.invalidate_tags(self._driver(), [tag])

    async def clear_tags(self, tags: Iterable[str]) -> None:
        """See `Cache.clear_tags`."""
        await generation_keys.invalidate_tags(self._driver(), tags)
