"""The state of an `AsyncCache`, and the ways in which its methods reach the servers."""

from __future__ import annotations

import contextlib
import functools
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar

from .._core import Cache, CacheError, _CacheInfo, _FillOps
from .._drivers.event_loop import running_loop

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from .._core import (
        _Fill,
    )
    from .._drivers.driver import Driver
    from .._drivers.loop_driver import LoopDrivers
    from .._transactions import hooks

_Value = TypeVar("_Value")
_Result = TypeVar("_Result")
_Params = ParamSpec("_Params")


async def in_thread(call: Callable[_Params, _Result], *args: _Params.args, **kwargs: _Params.kwargs) -> _Result:
    """Run a slow call in a thread, so that other tasks can continue."""
    from asyncio import to_thread

    running_loop()
    return await to_thread(call, *args, **kwargs)


class _AsyncCacheBase(Generic[_Value]):
    cache: Cache[_Value]

    def __init__(self, cache: Cache[_Value]) -> None:
        """cache: a `Cache`. Raises TypeError for anything else."""
        if not isinstance(cache, Cache):
            hint = ". For a URL, use `await AsyncCache.from_url(url)`" if isinstance(cache, str) else ""
            raise TypeError(f"cache must be a Cache, not {type(cache).__name__}{hint}")
        self.cache = cache
        self._drivers: LoopDrivers | None = None

        # Import here, so that programs without an event loop do not load asyncio. It must not be left to the first call
        # of a method either: see the note on forks in _methods.py.
        from .._drivers import async_driver  # noqa: F401

        if _CacheInfo.is_on_servers(cache):
            from .._drivers.loop_driver import drivers_of

            self._drivers = drivers_of(cache)

    def _driver(self) -> Driver:
        from .._drivers import async_driver

        return async_driver.AsyncDriver(self)

    def _request(
        self,
        hook: hooks.Hook,
        operation: Callable[Concatenate[Cache[Any], _Params], _Result],
        /,
        *args: _Params.args,
        **kwargs: _Params.kwargs,
    ) -> Awaitable[_Result]:
        """Run a native operation on the event loop, through its transaction hook if that applies."""
        assert self._drivers is not None, "the cache is on servers"
        call = self._drivers.current().call
        if hook.applies(self.cache):
            return hook.run(self._driver(), functools.partial(call, operation, self.cache), *args, **kwargs)
        return call(operation, self.cache, *args, **kwargs)

    async def _on_server(self, operation: Callable[..., _Result], /, *args: Any, **kwargs: Any) -> _Result | None:
        if self._drivers is None:
            return None
        return await self._drivers.current().call(operation, self.cache, *args, **kwargs)

    async def _begin_fills(self, keys: list[str]) -> list[_Fill]:
        if self._drivers is None:
            return _FillOps.begin(self.cache, keys)
        from asyncio import CancelledError, ensure_future, shield

        # The new task starts the request and waits for it in one step. A poll in between would drop the reply.
        begun = ensure_future(self._drivers.current().call(_FillOps.begin, self.cache, keys))
        try:
            fills: list[_Fill] = await shield(begun)
        except CancelledError:
            # The request is on its way. Release the leases now, so that other processes do not wait for them.
            with contextlib.suppress(CacheError):
                await self._end_fills(await begun)
            raise
        return fills

    async def _end_fills(self, fills: list[_Fill]) -> list[bool | Exception]:
        if self._drivers is None:
            return _FillOps.end(self.cache, fills)
        return await self._drivers.current().call(_FillOps.end, self.cache, fills)
