"""Single-flight: concurrent misses of one key in this process share one computation.

  leader      join  ->  compute  . . . . . . . .  ->  complete: wakes all followers
  followers   join  ->  sleep  . . . . . . . . .  ->  take the outcome, or become the leader if the leader left

Each call that misses is a `Waiter` in the key's queue. Threads and tasks share a queue; they differ in how they wake.
A call that finds no queue only leaves a `_Claim` in its place, which is cheaper. Its first follower makes the queue.

Invariant: the first waiter in the queue computes. If it leaves for any reason, the newest moves to the front, because
it has the most time until its deadline. A follower computes only when it may wait no longer (wait_limits.py). It stays
in the queue, and the first result that is ready completes all.
"""

from __future__ import annotations

import functools
import logging
import os
import sys
import threading
import time
import traceback
import weakref
from abc import abstractmethod
from collections import OrderedDict
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .._core import _Claim, _FactoryScope
from .._runtime.django_db import is_thread_of_task
from .abandoned_waits import AbandonedWaits
from .background_slots import BackgroundSlots, Slot
from .event_loop import running_loop_or_none

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from .._core import Cache

# When a factory fails and a cached value can be served, the key is not recomputed for this long. The second constant
# bounds the number of keys that are tracked.
_BACKOFF_SECONDS: Final = 1.0
_BACKOFF_KEYS_MAX: Final = 10_000
# The time of the last in-process `invalidate_all` is kept for this many functions. The others share one time.
_SCANS_MAX: Final = 10_000
# A follower gets its leader's exception after at most this many failed computations.
_FAILURES_MAX: Final = 3

# One lock for all caches, because a computation may use several. It is held briefly, never during a computation. It is
# reentrant because a finalizer may call a cache at any point.
_lock = threading.RLock()

# By computation, on any cache: the followers that are nested in it.
_needs: Final[dict[_FactoryScope, set[Waiter]]] = {}

# Returns an increasing number that orders the events of this process.
next_sequence: Final[Callable[[], int]] = count().__next__


def counting() -> AbstractContextManager[object]:
    """Return a lock to hold while updating a shared counter: `+=` is not atomic without the GIL. It survives a fork."""
    return _lock


class Outcome(NamedTuple):
    """The result of a computation, as the leader passes it to its followers."""

    value: Any
    """The computed value, as `sharing.share` has prepared it."""
    started: int
    """The sequence number at its start. The value is up to date for every waiter that arrived earlier."""
    is_stored: bool
    """Whether the cache stored it, so that each follower can read its own copy."""
    stamps: dict[str, int] | None = None
    """What the value depends on, for a follower that is nested in a computation. None if it may be invalid."""


class Waiter:
    """One call that has missed a key."""

    __slots__ = (
        "ancestors",
        "arrived",
        "checked_at",
        "failures",
        "has_polled",
        "outcome",
        "queue",
        "scope",
        "takeover",
    )

    def __init__(self) -> None:
        self.arrived = next_sequence()
        self.outcome: Outcome | None = None
        # The exception types of the leaders that have failed while it waited.
        self.failures: tuple[type, ...] = ()
        # The waiters of the same key, including this one, as an ordered set.
        self.queue: OrderedDict[Waiter, None] = OrderedDict()
        # That of its call's factory, once that runs.
        self.scope: _FactoryScope | None = None
        # Of a follower: the computations that need its key.
        self.ancestors: list[_FactoryScope] = []
        # It has found the lease taken by another process.
        self.has_polled = False
        # The number of the takeover that it has claimed, or 0.
        self.takeover = 0
        # Of a leader: when a follower last checked whether the key has a value.
        self.checked_at = 0.0

    @abstractmethod
    def wake(self) -> bool:
        """Wake the waiter, from any thread. Returns False if it can never run again."""

    def is_alive(self) -> bool:
        """Return whether the waiter can make progress. A task cannot while its event loop is stopped."""
        return True

    def is_on_running_loop(self) -> bool:
        """Return whether this is a task of the current thread's event loop, which a blocking wait would stall."""
        return False

    def needs_this_thread(self) -> bool:
        """Return whether this is a task whose `sync_to_async` calls, such as Django's queries, run in this thread."""
        return False

    def _leader(self) -> Waiter | None:
        """Return the waiter that computes this waiter's key."""
        return next(iter(self.queue), None)


class _Claimant(Waiter):
    """The waiter of a call that has claimed its key. It never sleeps."""

    __slots__ = ("_loop", "_thread")

    def __init__(self, claim: _Claim) -> None:
        super().__init__()
        self.scope = claim.scope
        self._loop: AbstractEventLoop | None
        self._thread: object
        self._loop, self._thread = claim.event_loop or (None, None)

    def wake(self) -> bool:
        return True

    def is_alive(self) -> bool:
        return self._loop is None or self._loop.is_running()

    def is_on_running_loop(self) -> bool:
        return self._loop is not None and running_loop_or_none() is self._loop

    def needs_this_thread(self) -> bool:
        return self._loop is not None and is_thread_of_task(self._loop, self._thread)


class SingleFlight:
    """The keys of one cache that are being computed, and their waiters."""

    # Its callback removes this object from `_BY_CACHE`.
    cache: weakref.ref[Cache[Any]]

    def __init__(self) -> None:
        self.queues: dict[str, OrderedDict[Waiter, None] | _Claim] = {}
        # For each claim that is followed: its waiters, by key.
        self._claimed: dict[_Claim, dict[str, Waiter]] = {}
        self.abandoned = AbandonedWaits()
        self._background = BackgroundSlots()
        # By the code of a factory that has failed because it ran in the background: the reason.
        self.request_bound: dict[object, str] = {}
        # By key: the clients of its last background call that has failed after its caller returned.
        self.clients_of_failures: dict[str, list[weakref.ref[Any]]] = {}
        # By key: until when it backs off after a failed factory.
        self._backoff_until: dict[str, float] = {}
        self._logged_errors: set[object] = set()
        # By generation key: the generation of a namespace that this process saw last, and its timestamp.
        self.generations: dict[str, tuple[str, int]] = {}
        # By the names of a namespace: its last `generations.Path`.
        self.paths: dict[tuple[str, ...], Any] = {}
        # By function: the timestamp of its last in-process `invalidate_all`. The key None stands for all others.
        self._scans: dict[str | None, int] = {None: -1}
        # During `testing.failing` on nodes: the scans of `invalidate_all` to repeat afterwards.
        self.failed_scans: list[Callable[[], object]] | None = None
        # Creates the tracing span around a computation. Set by otel.py.
        self.span: Callable[[str], AbstractContextManager[Any]] | None = None

    def join(self, key: str, waiter: Waiter) -> bool:
        """Queue a waiter, and return whether it is the leader.

        A follower must sleep until it is woken, and join again if it has no outcome by then. An outcome can arrive
        while it is awake. It is then not queued, and must take the outcome first.
        """
        with _lock:
            if waiter.outcome is not None:
                return False

            # A claim that cannot be followed is about to remove itself.
            while isinstance(queue := self.queues.setdefault(key, OrderedDict()), _Claim):
                if queue.follow():
                    self.leader_of(key, queue)
            waiter.queue = queue
            queue[waiter] = None
            if waiter._leader() is waiter:
                return True

            waiter.ancestors = waiter.ancestors or _FactoryScope.ancestors()
            for ancestor in waiter.ancestors:
                _needs.setdefault(ancestor, set()).add(waiter)
            return False

    def leader_of(self, key: str, claim: _Claim) -> Waiter:
        """Replace a followed claim by a queue that it leads, and return its waiter. `leave_claim` must follow."""
        with _lock:
            leader = self._claimed.setdefault(claim, {}).setdefault(key, _Claimant(claim))
            if self.queues.get(key) is claim:
                leader.queue[leader] = None
                self.queues[key] = leader.queue
            return leader

    def leave_claim(self, keys: list[str], claim: _Claim) -> None:
        """`leave` for each key of a followed claim."""
        with _lock:
            leaders = {key: self.leader_of(key, claim) for key in keys}
            del self._claimed[claim]

        for key, leader in leaders.items():
            self.leave(key, leader)

    def would_deadlock(self, waiter: Waiter) -> bool:
        """Return whether a follower's leader cannot finish while the follower waits.

        That is so if the leader needs the event loop or the thread that the follower would block. It is also so if the
        leader waits, directly or not, for a computation that the follower is nested in. A follower inside a log handler
        never waits: the leader may be the call that is logging, or may need the handler's lock.
        """
        if any(frame.f_globals is vars(logging) for frame, _ in traceback.walk_stack(sys._getframe())):
            return True

        with _lock:
            leader = waiter._leader()
            ancestors = waiter.ancestors
            is_blocking = not waiter.is_on_running_loop()
            if leader is not None and is_blocking and (leader.is_on_running_loop() or leader.needs_this_thread()):
                return True

            visited: set[_FactoryScope] = set()
            pending = [waiter] if ancestors else []
            while pending:
                leader = pending.pop()._leader()
                if leader is None or (scope := leader.scope) is None or scope in visited:
                    continue
                if scope in ancestors:
                    return True
                visited.add(scope)
                pending.extend(_needs.get(scope, ()))
            return False

    def claim_takeover(self, waiter: Waiter, number: int) -> bool:
        """Return whether this waiter is the one in its queue that may make the takeover with this number."""
        with _lock:
            if not any(other.takeover == number for other in waiter.queue):
                waiter.takeover = number
            return waiter.takeover == number

    def claim_check(self, waiter: Waiter, seconds: float) -> bool:
        """Return whether a follower is to check the cache for its whole queue. One does, every so many seconds."""
        now = time.monotonic()
        with _lock:
            leader = waiter._leader()
            # The difference is 0 if a test has frozen the clock.
            if leader is None or 0 < now - leader.checked_at < seconds:
                return False
            leader.checked_at = now
            return True

    def has_followers(self, waiter: Waiter, arrived_before: float) -> bool:
        """Return whether another waiter of the queue has arrived before this sequence number."""
        with _lock:
            return any(other is not waiter and other.arrived < arrived_before for other in waiter.queue)

    def leader(self, waiter: Waiter) -> Waiter | None:
        """Return the leader of the waiter's queue."""
        with _lock:
            return waiter._leader()

    def skip_stalled_leaders(self, waiter: Waiter) -> bool:
        """Drop leaders that cannot make progress. Returns whether this waiter is now the leader."""
        with _lock:
            while (leader := waiter._leader()) is not None and leader is not waiter and not leader.is_alive():
                waiter.queue.pop(leader)
            return leader is waiter

    def complete(self, key: str, waiter: Waiter, outcome: Outcome) -> None:
        """Pass a waiter's outcome to all others in its queue, and wake them."""
        self.abandoned.discard(key)
        with _lock:
            if waiter not in waiter.queue:
                return
            if self.queues.get(key) is waiter.queue:
                del self.queues[key]

            followers = [other for other in waiter.queue if other is not waiter]
            waiter.queue.clear()
            for other in followers:
                other.outcome = outcome

        for other in followers:
            other.wake()

    def fail(self, waiter: Waiter, kind: type, outcome: Outcome) -> None:
        """Record that the factory of the leader, or of a waiter that took over, has raised an exception of this kind.

        One failure may be chance, so the next waiter tries again. But they do not all try one after another: a follower
        gets `outcome` when it has waited for two failures of one kind, or for three of any.
        """
        with _lock:
            is_awaited = waiter._leader() is waiter or (waiter.takeover and waiter in waiter.queue)
            followers = [other for other in waiter.queue if other is not waiter and is_awaited]
            for other in followers:
                if kind in other.failures or len(other.failures) == _FAILURES_MAX - 1:
                    del waiter.queue[other]
                    other.outcome = outcome
                other.failures += (kind,)

        for other in followers:
            if other.outcome is outcome:
                other.wake()

    def step_down(self, waiter: Waiter) -> bool:
        """Make the newest waiter the leader in place of this one. Returns False if there is no newer one."""
        with _lock:
            newest = next(reversed(waiter.queue), waiter)
            if waiter._leader() is not waiter or newest.arrived <= waiter.arrived or not newest.is_alive():
                return False
            waiter.queue.move_to_end(newest, last=False)
            newest.has_polled |= waiter.has_polled

        newest.wake()
        return True

    def leave(self, key: str, waiter: Waiter) -> None:
        """Remove a waiter. If it was the leader, wake the newest one to take over."""
        successor = self._remove(key, waiter)
        # A successor's event loop may be closed.
        while successor is not None and not successor.wake():
            successor = self._remove(key, successor)

    def _remove(self, key: str, waiter: Waiter) -> Waiter | None:
        """Remove a waiter, and return the new leader if it was the old one."""
        with _lock:
            while waiter.ancestors:
                ancestor = waiter.ancestors.pop()
                followers = _needs.get(ancestor, set())
                followers.discard(waiter)
                if not followers:
                    _needs.pop(ancestor, None)

            queue = waiter.queue
            was_leader = waiter._leader() is waiter
            queue.pop(waiter, None)
            if not queue and self.queues.get(key) is queue:
                del self.queues[key]

            successor = next(reversed(queue), None) if was_leader else None
            if successor is not None:
                queue.move_to_end(successor, last=False)
            return successor

    def begin_refresh(self, key: str, source: object, timeout: float | None) -> Slot | None:
        """Return a slot if a background refresh may start. `end_refresh` must follow. key: that of its queue."""
        with _lock:
            queue = self.queues.get(key)
            is_led = isinstance(queue, OrderedDict) and any(waiter.is_alive() for waiter in queue)
            if self.is_backing_off(key) or (is_led and not self._background.has_call(key)):
                return None

            slot = self._background.acquire(key, source, timeout)
            if slot is not None:
                # The new call must not follow an overdue one.
                self.queues.pop(key, None)
            return slot

    def end_refresh(self, slot: Slot) -> None:
        """Record that a background refresh has ended."""
        with _lock:
            self._background.release(slot)

    def back_off(self, key: str, seconds: float | None = None) -> None:
        """Pause the recomputation of a key whose factory failed while a cached value could be served."""
        with _lock:
            if len(self._backoff_until) >= _BACKOFF_KEYS_MAX:
                self._backoff_until.clear()
            self._backoff_until[key] = time.monotonic() + (seconds or _BACKOFF_SECONDS)

    def is_backing_off(self, key: str) -> bool:
        """Return whether the recomputation of a key is paused."""
        return bool(self._backoff_until) and self._backoff_until.get(key, 0.0) > time.monotonic()

    def note_scan(self, function: str, timestamp: int) -> None:
        """Record an in-process `invalidate_all`, for transactions that began before it and have yet to compute."""
        with _lock:
            if len(self._scans) >= _SCANS_MAX:
                self._scans = {None: max(self._scans.values())}
            self._scans[function] = max(timestamp, self.last_scan(function))

    def last_scan(self, function: str) -> int:
        """Return a timestamp that is not before the function's last in-process `invalidate_all`."""
        scans = self._scans
        return scans.get(function, scans[None])

    def should_log(self, kind: object) -> bool:
        """Return True the first time that an error type or a function is seen, and False afterwards."""
        with _lock:
            was_logged = kind in self._logged_errors
            self._logged_errors.add(kind)
        return not was_logged


# By the `id` of the cache. Each miss looks here, and a `WeakKeyDictionary` takes three times as long.
_BY_CACHE: Final[dict[int, SingleFlight]] = {}


def singleflight_of(cache: Cache[Any]) -> SingleFlight:
    """Return the `SingleFlight` of a cache, creating it on first use."""
    if (known := _BY_CACHE.get(id(cache))) is not None:
        return known

    new = SingleFlight()
    # The callback gets the reference, which here is the default of `pop`.
    new.cache = weakref.ref(cache, functools.partial(_BY_CACHE.pop, id(cache)))
    return _BY_CACHE.setdefault(id(cache), new)


def _reset_after_fork() -> None:
    """Drop the parent's computations in a forked child: their threads do not exist here, so they never complete."""
    global _lock  # noqa: PLW0603 - a thread of the parent may have held it
    _lock = threading.RLock()
    _needs.clear()
    for singleflight in list(_BY_CACHE.values()):
        singleflight.queues = {}
        singleflight._background = BackgroundSlots()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_reset_after_fork)
