"""Finds the running event loop, or says which ones are supported."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import asyncio


def running_loop() -> asyncio.AbstractEventLoop:
    """Return the running asyncio loop. Raises RuntimeError under another library, such as Trio."""
    # The package does not load asyncio for programs that do not use it.
    module = sys.modules.get("asyncio")
    loop: asyncio.AbstractEventLoop | None = None if module is None else module._get_running_loop()
    if loop is None:
        raise RuntimeError(
            "no running event loop: the cache supports asyncio (also uvloop, and AnyIO on asyncio), but not Trio; "
            "nothing was done. Under Trio, call a Cache or a memoized def through trio.to_thread.run_sync"
        )
    return loop
