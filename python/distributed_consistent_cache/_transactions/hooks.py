"""Hooks for the methods that transactions change.

`_tracking/tracked.py` applies them to `Cache`, and `aio.py` to `AsyncCache`.
A hook takes a driver, the native method as a coroutine function, and the arguments of the call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from . import view, writes
from .state import is_tracking, open_for

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from .._core import Cache
    from .._drivers.driver import Driver


class Hook(NamedTuple):
    """What replaces a native method, and for which calls."""

    applies: Callable[[Cache[Any]], bool]
    run: Callable[..., Coroutine[Any, Any, Any]]


def _is_in_transaction(cache: Cache[Any]) -> bool:
    return is_tracking(cache) and bool(open_for(cache))


async def _get_many(driver: Driver, native: writes.Native, keys: Any, **options: Any) -> Any:
    if isinstance(keys, (str, bytes)):
        return await native(keys, **options)
    keys = list(keys)
    return view.with_own_changes(driver.cache, keys, await native(keys, **options))


GET_MANY: Final = Hook(is_tracking, _get_many)
PUT: Final = Hook(_is_in_transaction, writes.put)
PUT_MANY: Final = Hook(_is_in_transaction, writes.put_many)
COMPARE_AND_PUT: Final = Hook(_is_in_transaction, writes.compare_and_put)
REMOVE: Final = Hook(is_tracking, writes.remove_one)
REMOVE_MANY: Final = Hook(is_tracking, writes.remove_many)
COMPARE_AND_REMOVE: Final = Hook(is_tracking, writes.compare_and_remove)
