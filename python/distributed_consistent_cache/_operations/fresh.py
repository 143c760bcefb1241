"""Fresh requests: where they begin and end. `src/remote/client/fresh.rs` has their rules.

A request belongs to a context, so tasks and `asyncio.to_thread` inherit it.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from .._core import _ServerOps

if TYPE_CHECKING:
    from .._core import Cache, _Requests

_requests: Final[ContextVar[_Requests | None]] = ContextVar("dcc_requests", default=None)


def begin_request(cache: Cache[Any], *, at_first_read: bool = False) -> None:
    """Begin a request, which lasts until the next one in this context. Sends nothing.

    at_first_read: the request also sees the writes between this call and its first read.
    """
    if (requests := _ServerOps.with_new_request(cache, _requests, at_first_read)) is not None:
        _requests.set(requests)


class FreshBlock:
    """The result of `Cache.fresh`, for `with` or `async with`."""

    __slots__ = ("_cache", "_is_entered", "_outer")

    def __init__(self, cache: Cache[Any]) -> None:
        self._cache = cache
        self._is_entered = False
        self._outer: _Requests | None = None

    def __enter__(self) -> None:
        if self._is_entered:
            raise RuntimeError("this fresh() block is already in use; no request began. Call fresh() for each block")

        self._outer = _requests.get()
        begin_request(self._cache)
        self._is_entered = True

    def __exit__(self, *exception: object) -> None:
        # A token would raise if a framework ends the block in a copy of the context.
        _requests.set(self._outer)
        self._outer = None
        self._is_entered = False

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, *exception: object) -> None:
        self.__exit__()
