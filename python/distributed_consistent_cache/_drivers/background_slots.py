"""Bounds the background calls of one cache in number and time. Used by background.py.

A call that exceeds its time limit is *overdue*, and no longer keeps its key. A thread cannot be stopped, so it keeps
its slot. A source that hangs must not get ever more threads and connections, so its function then gets one call at a
time, a *probe*, until a call ends. This is the half-open state of a circuit breaker.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

_CALLS_MAX: Final = 32
# A function that hangs leaves slots for the others.
_FUNCTION_CALLS_MAX: Final = 16
_FUNCTION_CALLS_WITH_PROBES_MAX: Final = 24
# As long as a waiter gives a computation before it takes over.
_LIMIT_SECONDS: Final = 30.0


class Slot:
    """One background call."""

    def __init__(self, key: str, source: object, seconds: float) -> None:
        """source: identifies its function. seconds: its time limit."""
        self.key = key
        self.source = source
        self.seconds = seconds
        # Another call of its function has ended since it became overdue.
        self.is_source_back = False
        self.overdue_at = time.monotonic() + seconds
        # It stays False if another process has the lease.
        self.has_called_source = False
        # A task whose event loop has closed never releases its slot.
        self.is_lost: Callable[[], bool] = lambda: False


class BackgroundSlots:
    """The running background calls. The caller of each method holds the lock of queues.py."""

    def __init__(self) -> None:
        self._slots: list[Slot] = []

    def has_call(self, key: str) -> bool:
        """Return whether a key has a call, overdue or not."""
        return any(slot.key == key for slot in self._slots)

    def acquire(self, key: str, source: object, timeout: float | None) -> Slot | None:
        """Return a slot, or None if the key has a call or too many are running. timeout: raises the time limit."""
        now = time.monotonic()
        self._slots = slots = [slot for slot in self._slots if not slot.is_lost()]
        if len(slots) >= _CALLS_MAX or any(slot.key == key and now < slot.overdue_at for slot in slots):
            return None

        own = [slot for slot in slots if slot.source == source]
        hangs = any(slot.overdue_at <= now and not slot.is_source_back for slot in own)
        may_probe = len(own) < _FUNCTION_CALLS_WITH_PROBES_MAX and all(slot.overdue_at <= now for slot in own)
        if (hangs or len(own) >= _FUNCTION_CALLS_MAX) and not may_probe:
            return None

        # The limit doubles, so that one key that always hangs takes few slots.
        overdue = sum(slot.key == key for slot in slots)
        slot = Slot(key, source, max(_LIMIT_SECONDS, timeout or 0.0) * 2**overdue)
        slots.append(slot)
        return slot

    def release(self, slot: Slot) -> None:
        """Record that a call has ended."""
        self._slots = [other for other in self._slots if other is not slot]

        now = time.monotonic()
        for other in self._slots:
            if slot.has_called_source and other.source == slot.source and other.overdue_at <= now:
                other.is_source_back = True
