"""Decides which acquisition `release` and `extend` act on, when threads, tasks or greenlets share a lock object.

| the caller | acts on |
|---|---|
| has acquired the lock | its own acquisition, even if that has expired |
| has failed to acquire it, or has found it lost | none: it is *excluded* until it acquires the lock |
| any other | the latest acquisition, because another caller may have handed it over |

An exclusion has two exceptions, which a context variable detects:

- The caller starts a task that acquires the lock for it, as `asyncio.wait_for` does.
- `asyncio.to_thread` runs another call in the thread whose attempt has failed.
"""

from __future__ import annotations

import sys
import threading
import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, NamedTuple

from .._drivers.event_loop import running_loop_or_none
from .._drivers.queues import next_sequence

if TYPE_CHECKING:
    from .operations import Holder

_per_thread: Final = threading.local()


class _Attempt(NamedTuple):
    """The start of a call that acquires a lock."""

    sequence: int
    caller_id: int
    inherited: int | None
    """The sequence number of the last attempt of the caller that has started this one's task or thread."""


_last_attempt: Final[ContextVar[_Attempt | None]] = ContextVar("dcc_last_lock_attempt", default=None)


class Owners:
    """The callers of one lock object."""

    __slots__ = ("_by_caller", "_latest")

    def __init__(self) -> None:
        # Each caller's acquisition or, if the caller is excluded, its last attempt.
        self._by_caller: weakref.WeakKeyDictionary[object, Holder | _Attempt] = weakref.WeakKeyDictionary()
        self._latest: tuple[Holder | None, _Attempt | None] = (None, None)

    def exclude(self) -> None:
        """Exclude the caller, unless it holds the lock or is in its `with` block. Each attempt calls this first."""
        caller = _caller()
        inherited = None
        if (last := _last_attempt.get()) is not None:
            inherited = last.inherited if last.caller_id == id(caller) else last.sequence
        attempt = _Attempt(next_sequence(), id(caller), inherited)
        _last_attempt.set(attempt)

        own = self._by_caller.get(caller, attempt)
        if isinstance(own, _Attempt) or own.is_over or not (own.may_hold() or own.has_block):
            self._by_caller[caller] = attempt

    def is_excluded(self) -> bool:
        """Return whether the caller owns nothing, even if another caller of this object holds the lock."""
        own = self._by_caller.get(_caller())
        return isinstance(own, _Attempt) and not _is_handed_over(own, *self._latest)

    def add(self, holder: Holder) -> None:
        """Record that the caller has acquired the lock."""
        self._by_caller[_caller()] = holder
        self._latest = (holder, _last_attempt.get())

    def pin(self, holder: Holder) -> bool:
        """Bind the caller to this acquisition until it is over, and return whether it was bound already.

        Otherwise a repeated release could release the next acquisition.
        """
        caller = _caller()
        was_pinned = self._by_caller.get(caller) is holder
        self._by_caller[caller] = holder
        return was_pinned

    def holder(self, *, has_entered: bool = False) -> Holder | None:
        """Return the acquisition that the caller acts on.

        has_entered: the caller is leaving a `with` block, which another thread may have entered.
        """
        latest, successful = self._latest
        own = self._by_caller.get(_caller())
        if isinstance(own, _Attempt):
            if not has_entered and not _is_handed_over(own, latest, successful):
                return None
        elif own is not None and not own.is_over:
            return own
        return None if latest is None or latest.is_over else latest


def _is_handed_over(failed: _Attempt, latest: Holder | None, successful: _Attempt | None) -> bool:
    """Return whether the latest acquisition is meant for the caller, although the caller's own attempt has failed."""
    if latest is None or latest.has_block or successful is None or successful.sequence < failed.sequence:
        return False
    if successful.inherited == failed.sequence:
        return True

    # `asyncio.to_thread` runs each call in a new context, which has no attempt of its thread.
    last = _last_attempt.get()
    return last is None or last.caller_id != failed.caller_id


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
