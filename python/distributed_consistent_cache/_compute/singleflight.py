"""Who computes what many miss: one of those who came, and the others wait.

first    board  ->  it is yours: compute  . . . . . . . .  ->  land: all who wait are woken
others   board  ->  sleep  . . . . . . . . . . . . . . . . ->  it has landed, or: who computed has left, it is yours now

A call that misses a key has a seat. Threads and tasks sit side by side: all that a seat must do is to wake up.

Promise: of the seats of a key exactly one computes, the first. Whoever leaves, however that ends, passes it on.
"""

from __future__ import annotations

import os
import sys
import threading
import time
import weakref
from abc import abstractmethod
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .._text import quoted

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from contextlib import AbstractContextManager

    from .._core import Cache

# So many values are computed ahead of their end at once; the others have time yet. What takes longer does not count.
REFRESHES_MAX: Final = 16
_REFRESH_SECONDS: Final = 60.0
# A key whose factory failed while there was an answer is left alone for so long; of so many keys this is known.
_REST_SECONDS: Final = 1.0
_RESTING_MAX: Final = 10_000

# One for all caches, as a computation may need several. It is held for a look, and never while anybody computes. What
# ends an object may call a cache, in the middle of anything: so a thread may have it twice.
_lock = threading.RLock()

_moments = count()


def moment() -> int:
    """Return a number that is above all before: what began later has the higher one."""
    return next(_moments)


class Landed(NamedTuple):
    """What a computation came to."""

    value: Any
    """What was computed."""
    began: int
    """Whoever came before this moment asked before anything was looked at: to them the value is new."""
    is_kept: bool
    """The cache has it, so that each has a copy."""


class Seat:
    """One call that misses a key."""

    __slots__ = ("came", "landed", "needs", "seats")

    def __init__(self) -> None:
        """Of who comes now."""
        self.came = moment()
        self.landed: Landed | None = None
        # Those of the same key, itself included; and who waits for other keys on its behalf.
        self.seats: dict[Seat, None] = {}
        self.needs: dict[Seat, None] = {}

    @abstractmethod
    def wake(self) -> bool:
        """End its sleep, from any thread. Returns False if nobody will ever wake up there."""

    def lives(self) -> bool:
        """Return whether it goes on: a task does not while its event loop stands still."""
        return True

    def is_of_this_loop(self) -> bool:
        """Return whether it is a task of the event loop that runs here, which a thread that sleeps would hold up."""
        return False

    def _computes(self) -> Seat | None:
        """Who computes what it waits for."""
        return next(iter(self.seats), None)


def _would_wait_for(mine: Iterable[Seat], seat: Seat) -> bool:
    """Whether what a seat waits for needs, in turn, what one of `mine` is to compute."""
    asked, to_ask = set(), [seat]
    while to_ask:
        computes = to_ask.pop()._computes()
        if computes is None or computes in asked:
            continue
        if computes in mine:
            return True
        asked.add(computes)
        to_ask.extend(computes.needs)
    return False


class Flights:
    """The keys of one cache that are being computed, and who waits for them."""

    def __init__(self) -> None:
        """None yet."""
        self._seats: dict[str, dict[Seat, None]] = {}
        # When each was begun that is computed ahead, and until when each is left alone whose factory failed.
        self._ahead: dict[str, float] = {}
        self._rests: dict[str, float] = {}
        self._told: set[type] = set()
        # The generations of namespaces that nobody could keep.
        self.generations: dict[str, str] = {}
        # What a computation is wrapped in, for whoever traces them.
        self.span: Callable[[str], AbstractContextManager[Any]] | None = None

    def board(self, key: str, seat: Seat, within: tuple[Seat, ...] = ()) -> bool:
        """Return whether this seat is to compute the key; else it is to sleep until it is woken, and to ask again if
        nothing has landed by then.

        within: the computations that need it. Raises RecursionError if one of them would wait for itself.
        """
        with _lock:
            seat.landed = None
            seat.seats = self._seats.setdefault(key, {})
            seat.seats[seat] = None
            computes = seat._computes()
            if computes is seat:
                return True
            if within and _would_wait_for(within, seat):
                raise RecursionError(
                    f"to compute {quoted(key)} needs {quoted(key)} itself, or what waits for it; nothing was stored. "
                    "(A task that goes on without being awaited begins with context=contextvars.Context().)"
                )
            if computes is not None and computes.is_of_this_loop() and not seat.is_of_this_loop():
                raise RecursionError(
                    f"{quoted(key)} is computed by a task of this event loop, which this call would hold up: "
                    "await AsyncCache(cache).get_or_compute(..); nothing was stored"
                )
            for needing in within:
                needing.needs[seat] = None
            return False

    def first(self, seat: Seat) -> Seat | None:
        """Return whom this seat waits for."""
        with _lock:
            return seat._computes()

    def is_deserted(self, seat: Seat) -> bool:
        """Return whether this seat is to compute, as those before it do not go on."""
        with _lock:
            while (first := seat._computes()) is not None and first is not seat and not first.lives():
                seat.seats.pop(first)
            return first is seat

    def land(self, key: str, seat: Seat, landed: Landed) -> None:
        """Tell all who wait what the first of them computed."""
        with _lock:
            if seat._computes() is not seat:
                return
            if self._seats.get(key) is seat.seats:
                del self._seats[key]
            waiting = list(seat.seats)
            seat.seats.clear()
        for other in waiting:
            if other is not seat:
                other.landed = landed
                other.wake()

    def leave(self, key: str, seat: Seat, within: tuple[Seat, ...] = ()) -> None:
        """End a call. If it was to compute, the next one is."""
        with _lock:
            for needing in within:
                needing.needs.pop(seat, None)
            seats, computed = seat.seats, seat._computes() is seat
            seats.pop(seat, None)
            if not seats and self._seats.get(key) is seats:
                del self._seats[key]
        while computed:
            with _lock:
                heir = next(iter(seats), None)
            if heir is None or heir.wake():
                break
            # Its event loop is closed.
            with _lock:
                seats.pop(heir, None)

    def begin_refresh(self, key: str) -> bool:
        """Return whether the key may be computed ahead of its end; then `end_refresh` is to follow."""
        now = time.monotonic()
        with _lock:
            if key in self._seats or self._rests.get(key, 0.0) > now:
                return False
            if key in self._ahead or len(self._ahead) >= REFRESHES_MAX:
                # An event loop may have been closed before it came to one of them.
                self._ahead = {key: began for key, began in self._ahead.items() if began > now - _REFRESH_SECONDS}
            if key in self._ahead or len(self._ahead) >= REFRESHES_MAX:
                return False
            self._ahead[key] = now
            return True

    def end_refresh(self, key: str) -> None:
        """It is over."""
        self._ahead.pop(key, None)

    def rest(self, key: str) -> None:
        """Leave a key alone for a while, whose factory failed while there was an answer."""
        if len(self._rests) >= _RESTING_MAX:
            self._rests.clear()
        self._rests[key] = time.monotonic() + _REST_SECONDS

    def rests(self, key: str) -> bool:
        """Return whether it is left alone."""
        return bool(self._rests) and self._rests.get(key, 0.0) > time.monotonic()

    def is_first(self, kind: type) -> bool:
        """Return whether an error of this kind was not told before; from now on it was."""
        was_told = kind in self._told
        self._told.add(kind)
        return not was_told


_FLIGHTS: Final[weakref.WeakKeyDictionary[Cache[Any], Flights]] = weakref.WeakKeyDictionary()


def flights_of(cache: Cache[Any]) -> Flights:
    """Return those of a cache: the same, however often it is asked."""
    known = _FLIGHTS.get(cache)
    return _FLIGHTS.setdefault(cache, Flights()) if known is None else known


def _in_child() -> None:
    """Forget, in a forked child, what threads of the parent compute: nobody would ever land here."""
    global _lock  # noqa: PLW0603 - whoever held it in the parent is not here
    _lock = threading.RLock()
    for flights in list(_FLIGHTS.values()):
        flights._seats, flights._ahead = {}, {}


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_in_child)
