"""Bounds the background calls of one cache in number and time. Used by background.py.

A call that exceeds its time limit is *overdue*, and no longer keeps its key. A thread cannot be stopped, so it keeps
its slot: a source that hangs must not get ever more threads and connections. When all slots are taken by overdue calls,
one more at a time finds out whether the source is back.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

_CALLS_MAX: Final = 16
_CALLS_WITH_PROBES_MAX: Final = 32
# As long as a waiter gives a computation before it takes over.
_LIMIT_SECONDS: Final = 30.0


class Slot:
    """One background call."""

    def __init__(self, key: str, seconds: float) -> None:
        """seconds: its time limit."""
        self.key = key
        self.seconds = seconds
        self.overdue_at = time.monotonic() + seconds
        # A task whose event loop has closed never releases its slot.
        self.is_lost: Callable[[], bool] = lambda: False


class BackgroundSlots:
    """The running background calls. The caller of each method holds the lock of singleflight.py."""

    def __init__(self) -> None:
        self._slots: list[Slot] = []

    def has_call(self, key: str) -> bool:
        """Return whether a key has a call, overdue or not."""
        return any(slot.key == key for slot in self._slots)

    def acquire(self, key: str, timeout: float | None) -> Slot | None:
        """Return a slot, or None if the key has a call or too many are running. timeout: raises the time limit."""
        now = time.monotonic()
        self._slots = slots = [slot for slot in self._slots if not slot.is_lost()]
        kept_keys = {slot.key for slot in slots if now < slot.overdue_at}
        if key in kept_keys or len(slots) >= (_CALLS_MAX if kept_keys else _CALLS_WITH_PROBES_MAX):
            return None

        # The limit doubles, so that one key that always hangs takes few slots.
        overdue = sum(slot.key == key for slot in slots)
        slot = Slot(key, max(_LIMIT_SECONDS, timeout or 0.0) * 2**overdue)
        slots.append(slot)
        return slot

    def release(self, slot: Slot) -> None:
        """Record that a call has ended."""
        self._slots = [other for other in self._slots if other is not slot]
