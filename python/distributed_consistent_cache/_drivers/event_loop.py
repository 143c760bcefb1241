"""What the package needs of event loops without loading asyncio."""

from __future__ import annotations

import sys
import weakref
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import asyncio

    from .._core import Cache

# The `LoopDrivers` of each cache on servers that a task may use.
LOOP_DRIVERS: Final[weakref.WeakKeyDictionary[Cache[Any], Any]] = weakref.WeakKeyDictionary()


def detach_loops(cache: Cache[Any]) -> None:
    """Have every event loop close its connections of a cache that is closed."""
    if (drivers := LOOP_DRIVERS.get(cache)) is not None:
        drivers.detach()


def running_loop() -> asyncio.AbstractEventLoop:
    """Return the running asyncio loop. Raises RuntimeError under another library, such as Trio."""
    # The package does not load asyncio for programs that do not use it.
    try:
        loop: asyncio.AbstractEventLoop = sys.modules["asyncio"].get_running_loop()
    except (KeyError, RuntimeError):
        raise RuntimeError(
            "no running event loop: the cache supports asyncio (also uvloop, and AnyIO on asyncio), but not Trio; "
            "nothing was done. Under Trio, call a Cache or a memoized def through trio.to_thread.run_sync"
        ) from None
    return loop


def running_loop_or_none() -> asyncio.AbstractEventLoop | None:
    """Return the running asyncio loop, or None if this thread has none."""
    try:
        return running_loop()
    except RuntimeError:
        return None
