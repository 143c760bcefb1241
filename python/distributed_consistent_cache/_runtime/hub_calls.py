"""Lets a background thread run a user's function as a greenlet, in a monkey-patched program.

There, the function may share a socket with the application, such as that of an HTTP client. A patched socket works only
on the hub that first used it.
"""

from __future__ import annotations

import collections
import importlib
import os
import sys
from typing import TYPE_CHECKING, Any, Final

from .green import unpatched

if TYPE_CHECKING:
    from collections.abc import Callable

# If the hub has not begun the function by then, it is blocked or gone, and the thread runs the function itself.
_BEGIN_SECONDS: Final = 5.0
# eventlet's hub cannot be woken from another thread, so a greenlet looks for work this often.
_POLL_SECONDS: Final = 0.1


class HubCalls:
    """Passes functions to the hub of the thread that called `attach`. Without one, they run on the calling thread."""

    def __init__(self) -> None:
        self._submit: Callable[[Callable[[], None]], object] | None = None
        self._is_closed = False

    def attach(self) -> None:
        """Use this thread's hub, if sockets are patched and no hub is in use yet."""
        if self._submit is not None or self._is_closed:
            return

        monkey = sys.modules.get("gevent.monkey")
        patcher = sys.modules.get("eventlet.patcher")
        if monkey is not None and monkey.is_module_patched("socket"):
            gevent = importlib.import_module("gevent")
            hub = gevent.get_hub()
            self._submit = lambda work: hub.loop and hub.loop.run_callback_threadsafe(gevent.spawn, work)
        elif patcher is not None and patcher.is_monkey_patched("socket"):
            eventlet = importlib.import_module("eventlet")
            queue: collections.deque[Callable[[], None]] = collections.deque()
            eventlet.spawn_n(self._poll, eventlet, queue, os.getpid())
            self._submit = queue.append

    def _poll(self, eventlet: Any, queue: collections.deque[Callable[[], None]], pid: int) -> None:
        # A forked child inherits this greenlet.
        while not self._is_closed and os.getpid() == pid:
            while queue:
                eventlet.spawn_n(queue.popleft())
            eventlet.sleep(_POLL_SECONDS)

    def run(self, function: Callable[[], None], begin_seconds: float = _BEGIN_SECONDS) -> None:
        """Call `function`, which must not raise, and wait until it has returned. -1 waits for the hub without limit."""
        if self._submit is None:
            return function()

        new_lock = unpatched("_thread", "allocate_lock")
        claim = new_lock()
        finished = new_lock()
        finished.acquire()

        def run_once() -> None:
            if claim.acquire(False):
                try:
                    function()
                finally:
                    finished.release()

        self._submit(run_once)
        if not finished.acquire(timeout=begin_seconds):
            run_once()
            finished.acquire()
        return None

    def close(self) -> None:
        """End the polling greenlet, if there is one."""
        self._is_closed = True
