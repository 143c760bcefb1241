"""Fresh requests: where they begin and end. `src/remote/client/fresh.rs` has their rules.

A request belongs to a context, so tasks and `asyncio.to_thread` inherit it.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from .._core import _LockOps, _ServerOps

if TYPE_CHECKING:
    from .._core import Cache, _Requests

_requests: Final[ContextVar[_Requests | None]] = ContextVar("dcc_requests", default=None)
# The native module keeps the locks of a thread or task here. They guard its reads until its request ends.
held_locks: Final[ContextVar[object]] = ContextVar("dcc_held_locks", default=None)


def begin_request(cache: Cache[Any], *, at_first_read: bool = False) -> None:
    """Begin a request, which lasts until the next one in this context. Sends nothing.

    at_first_read: the request also sees the writes between this call and its first read.
    """
    if (requests := _ServerOps.with_new_request(cache, _requests, at_first_read)) is not None:
        _requests.set(requests)


def end_request() -> None:
    """End a framework's request. A lock that it has left to expire guards no later read."""
    if held_locks.get() is not None:
        _LockOps.end_guards(held_locks)


class FreshBlock:
    """The result of `Cache.fresh`, for `with` or `async with`.

    The locks that are taken in it guard no reads after it.
    """

    __slots__ = ("_cache", "_is_entered", "_outer", "_outer_locks")

    def __init__(self, cache: Cache[Any]) -> None:
        self._cache = cache
        self._is_entered = False
        self._outer: _Requests | None = None
        self._outer_locks: object = None

    def __enter__(self) -> None:
        if self._is_entered:
            raise RuntimeError("this fresh() block is already in use; no request began. Call fresh() for each block")

        self._outer = _requests.get()
        self._outer_locks = held_locks.get()
        begin_request(self._cache)
        self._is_entered = True

    def __exit__(self, *exception: object) -> None:
        # A token would raise if a framework ends the block in a copy of the context.
        _requests.set(self._outer)
        held_locks.set(self._outer_locks)
        self._outer = self._outer_locks = None
        self._is_entered = False

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, *exception: object) -> None:
        self.__exit__()
