"""Which acquisition a thread, task or greenlet means when it uses a lock object that it shares with others.

| the caller | means |
|---|---|
| has acquired the lock | its own acquisition, even if that has expired |
| has failed to acquire it, or has found it lost | none, until it acquires the lock |
| any other | the latest, which was handed to it |
"""

from __future__ import annotations

import sys
import threading
import weakref
from typing import TYPE_CHECKING, Final

from .._drivers.event_loop import running_loop_or_none

if TYPE_CHECKING:
    from .locks import Holder

_per_thread: Final = threading.local()


class Owners:
    """The callers of one lock object."""

    __slots__ = ("_by_caller", "_latest")

    def __init__(self) -> None:
        self._by_caller: weakref.WeakKeyDictionary[object, Holder | None] = weakref.WeakKeyDictionary()
        self._latest: Holder | None = None

    def exclude(self) -> None:
        """Record that the caller owns nothing, unless it holds the lock or is in its block. An attempt starts so."""
        caller = _caller()
        own = self._by_caller.get(caller)
        if own is None or own.is_over or not (own.may_hold() or own.has_block):
            self._by_caller[caller] = None

    def is_excluded(self) -> bool:
        """Return whether the caller owns nothing, even if another caller of this object holds the lock."""
        return self._by_caller.get(_caller(), self) is None

    def add(self, holder: Holder) -> None:
        """Record that the caller has acquired the lock."""
        self._by_caller[_caller()] = self._latest = holder

    def pin(self, holder: Holder) -> None:
        """Make the caller mean this acquisition until it is over. A repeated release must not mean the next one."""
        self._by_caller[_caller()] = holder

    def holder(self, *, has_entered: bool = False) -> Holder | None:
        """Return the caller's acquisition. has_entered: it leaves a block, which another thread may have entered."""
        latest = self._latest
        own = self._by_caller.get(_caller(), latest)
        if own is None and not has_entered:
            return None
        if own is not None and not own.is_over:
            return own
        return None if latest is None or latest.is_over else latest


class _Thread:
    """Stands for a thread. A later thread may get the same id."""


def _caller() -> object:
    """Return the calling task, greenlet or thread."""
    if running_loop_or_none() is not None and (task := sys.modules["asyncio"].current_task()) is not None:
        return task

    get_greenlet = getattr(sys.modules.get("greenlet"), "getcurrent", None)
    if get_greenlet is not None and (greenlet := get_greenlet()).parent is not None:
        return greenlet

    if not hasattr(_per_thread, "caller"):
        _per_thread.caller = _Thread()
    return _per_thread.caller
