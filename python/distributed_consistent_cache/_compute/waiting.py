"""Stampede protection: what a call does while another caller computes one of its keys, or may be doing so.

The call gets a `Turn` for the keys that it must compute itself. `lead.py` then computes them.

  per process        the first waiter of a key leads; the others take its outcome (_drivers/queues.py)
  across processes   a leader needs the key's lease; without it, it polls for the value
  after a long wait  a caller computes without the lease (wait_limits.py); its fill is guarded like any other

Invariant: a call never waits while it could compute.
"""

from __future__ import annotations

import contextlib
import logging
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .._base.counting import count_event
from .._base.text import quoted
from .._core import SerializationError, _Counter, _FactoryScope
from .._drivers.runner import Raised
from .._transactions.view import MISS
from .dependencies import add_misses, reenters
from .leases import Leases
from .outcomes import ABSENT, Outcomes
from .pending_key import PendingKey, failing_key, read_uncounted, revalidate, takeover_key
from .sharing import UNSHAREABLE, take
from .wait_limits import WaitLimits

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container

    from .._drivers.driver import Driver
    from .fills import Fills
    from .policy import Policy

_LOG: Final = logging.getLogger("distributed_consistent_cache")

# Other processes poll for the value, with exponential backoff between these bounds.
_POLL_SECONDS: Final = 0.002
_POLL_SECONDS_MAX: Final = 0.05
# How often a waiter checks that the leader is still running, and that the key still has no value.
_LEADER_CHECK_SECONDS: Final = 1.0


class Turn(NamedTuple):
    """The keys that a waiting call computes now."""

    call: Waiting
    items: list[PendingKey]
    leases: Leases


class Waiting(Outcomes):
    """One call that queues for its keys. lead: computes the keys of a turn."""

    def __init__(
        self, driver: Driver, policy: Policy, lead: Callable[[Turn], Awaitable[object]], *, may_be_absent: bool
    ) -> None:
        super().__init__(driver, policy)
        self._lead = lead
        self._may_be_absent = may_be_absent
        self._wanted: list[PendingKey] = []
        self._is_reentrant = False

    async def run(self, wanted: list[PendingKey]) -> dict[str, Any] | Raised:
        """Return what `take` returns, once each key has a result or a factory has raised."""
        limits = WaitLimits(self._driver, self._policy, is_nested=_FactoryScope.is_in_factory())

        if self._outer is not None:
            wanted = [item for item in wanted if not self._take_unstored(self._outer, item.key)]
        self._wanted = wanted
        await add_misses(self._driver, [item.key for item in wanted], self._policy.path, self._policy.function)
        for item in wanted:
            item.waiter = self._driver.new_waiter()
            item.is_alone = not item.is_refresh and reenters(self._driver.cache, item.key)
            self._is_reentrant |= item.is_alone

        try:
            await self._get_results([item for item in wanted if not self._is_served_during_backoff(item)], limits)
            return self.take()
        except BaseException:
            for item in wanted:
                if item.has_waited and item.key not in self._results:
                    self._singleflight.abandoned.add(item.queue_key, limits.began)
            raise
        finally:
            for item in wanted:
                self._singleflight.leave(item.queue_key, item.waiter)

    def _take_unstored(self, outer: _FactoryScope, key: str) -> bool:
        """Take the key's result if the outer computation has used it already, and it could not be stored."""
        if (value := take(outer.reuse(key, UNSHAREABLE))) is UNSHAREABLE:
            return False
        self._results[key] = value
        return True

    async def _get_results(self, pending: list[PendingKey], limits: WaitLimits) -> None:
        """Compute or wait, until each key has a result or a factory has raised."""
        pause = _POLL_SECONDS
        has_slept = False
        while pending:
            for item in pending:
                item.is_leader = self._singleflight.join(item.queue_key, item.waiter)
            if has_slept and (number := limits.takeover()):
                await self._take_over(pending, number)
            else:
                await self._advance(pending, has_slept=has_slept, has_waited_long=pause == _POLL_SECONDS_MAX)
            if self._raised is None:
                await self._take_over_abandoned(pending)
            if self._raised is not None or all(item.key in self._results for item in pending):
                return

            pending = [item for item in pending if self._must_wait(item, limits)]
            has_slept = await self._wait(pending, limits, pause)
            if has_slept and any(item.is_leader for item in pending):
                pause = min(2 * pause, _POLL_SECONDS_MAX)
            pending = await self._take_outcomes(pending)

    async def _take_over_abandoned(self, pending: list[PendingKey]) -> None:
        """Before its first wait, a call takes over the keys for which others have given up waiting."""
        abandoned = self._singleflight.abandoned
        new = [
            item for item in pending if not item.has_waited and item.fallback is None and item.key not in self._results
        ]
        if due := {item: number for item in new if (number := abandoned.takeover(item.key, self._policy.timeout))}:
            await self._take_over(list(due), max(due.values()))

    async def _wait(self, pending: list[PendingKey], limits: WaitLimits, pause: float) -> bool:
        """Sleep until it is time to try again, or mark the keys to compute alone.

        Returns whether it has slept for the full time, without being woken.
        """
        must_stop = await limits.must_compute_alone()
        for item in pending:
            item.is_alone = must_stop or (not item.is_leader and self._singleflight.would_deadlock(item.waiter))
        if not pending or any(item.is_alone or item.waiter.outcome is not None for item in pending):
            return False

        if any(item.is_leader for item in pending):
            await limits.pause(pause)
            return True
        if await limits.sleep(pending[0].waiter, _LEADER_CHECK_SECONDS):
            return False
        for item in pending:
            self._singleflight.skip_stalled_leaders(item.waiter)
        return True

    async def _take_outcomes(self, pending: list[PendingKey]) -> list[PendingKey]:
        """Take what the leaders have passed on, and return the keys that still need a value."""
        await revalidate(self._driver, pending, self._policy)
        for item in pending:
            if item.fallback is None and item.queue_key != item.key:
                self._singleflight.leave(item.queue_key, item.waiter)
                item.queue_key = item.key

        outcomes = [(item, outcome) for item in pending if (outcome := item.waiter.outcome) is not None]
        found = await self._get([item.key for item, outcome in outcomes if outcome.is_stored])

        for item, outcome in outcomes:
            item.waiter.outcome = None
            if item.key in found:
                self._results[item.key] = found[item.key][0]
            elif type(outcome.value) is Raised:
                if not self._policy.stale_on_error or not self._fall_back(item):
                    self._raised = outcome.value
                    self._pass_on(outcome.stamps)
                    return []
            elif item.waiter.arrived >= outcome.started:
                item.is_alone |= outcome.value is UNSHAREABLE
            elif (value := take(outcome.value)) is UNSHAREABLE:
                item.is_alone = True
            elif self._may_be_absent or value is not ABSENT:
                self._results[item.key] = value
                self._pass_on(outcome.stamps)
        return [item for item in pending if item.key not in self._results and not self._is_served_during_backoff(item)]

    def _is_served_during_backoff(self, item: PendingKey) -> bool:
        """Serve the older value if the key's factory has just failed."""
        return item.fallback is not None and self._singleflight.is_backing_off(item.queue_key) and self._fall_back(item)

    def _must_wait(self, item: PendingKey, limits: WaitLimits) -> bool:
        """Return whether to wait for the caller that computes this key, or else leave. Raises TimeoutError."""
        is_late = limits.has_timed_out() and item.waiter.outcome is None
        may_fall_back = item.is_refresh or self._policy.timeout is None or is_late
        if item.key in self._results or (may_fall_back and self._fall_back(item)):
            self._singleflight.leave(item.queue_key, item.waiter)
            return False
        if not item.has_waited:
            item.has_waited = True
            count_event(self._driver.cache, item.key, _Counter.COMPUTE_WAITS)

        if is_late:
            raise TimeoutError(
                f"timed out after {self._policy.timeout:g} seconds waiting for another caller to compute "
                f"{quoted(item.key)}; that computation continues"
            )
        return True

    async def _take_over(self, pending: list[PendingKey], number: int) -> None:
        """Like `_advance`, and also compute the keys for which no other caller makes the takeover with this number."""
        claimed = {
            takeover_key(item.key, number): item.key
            for item in pending
            if self._singleflight.claim_takeover(item.waiter, number)
        }
        async with Leases(self._driver, self._policy) as leases:
            await leases.begin(list(claimed))
            granted = {lease: key for lease, key in claimed.items() if leases.is_granted(lease)}
            await leases.end(keep=granted)
            await self._advance(pending, has_slept=True, has_waited_long=True, taken_over=set(granted.values()))

    async def _advance(
        self, pending: list[PendingKey], *, has_slept: bool, has_waited_long: bool, taken_over: Container[str] = ()
    ) -> None:
        """Take the values that the keys have by now, and compute those that this call may compute."""
        active = [
            item
            for item in pending
            if item.is_leader
            or item.is_alone
            or item.key in taken_over
            or (has_slept and self._singleflight.claim_check(item.waiter, _LEADER_CHECK_SECONDS))
        ]
        async with Leases(self._driver, self._policy) as leases:
            for item in pending:
                if item.fill is not None:
                    leases.fills[item.key] = item.fill
                    item.fill = None
            await self._begin(leases, [item for item in active if item.key not in leases.fills])

            present = [item for item in active if leases.remaining(item.key) != MISS]
            if present and await self._take_stored(present, leases):
                # Reading an invalid value has removed it, which cancels a fill.
                await leases.end()
                await self._begin(leases, [item for item in active if item.key not in self._results])

            unresolved = [item for item in active if item.key not in self._results]
            queued = [item for item in unresolved if not (item.is_alone or item.key in taken_over)]
            waiting = await self._must_not_lead(queued, leases, has_waited_long)
            computing = [item for item in unresolved if item not in waiting]
            # The leaders of the other keys need their leases.
            await leases.end(keep={item.key for item in computing})

            if overdue := [item.key for item in computing if item.key in taken_over]:
                _LOG.warning(
                    "the computation of %s is slow or hangs, so a waiting caller runs the function too. "
                    "If it is only slow, give memoize or get_or_compute a timeout above its duration",
                    quoted(overdue[0]),
                )
            if computing:
                await self._lead(Turn(self, computing, leases))

    def begin_turn(self, turn: Turn, fills: Fills) -> None:
        """Give the fills of a turn to its computation, and show that to the callers that wait for this one."""
        fills.adopt(turn.leases.take(fills.keys))
        if self._is_reentrant:
            fills.scope.note_reentry()

        for item in self._wanted:
            item.waiter.scope = fills.scope
        for item in turn.items:
            if item.is_refresh:
                count_event(self._driver.cache, item.key, _Counter.REFRESHES)

    async def _begin(self, leases: Leases, items: list[PendingKey]) -> None:
        refreshes = {item.key: item.queue_key for item in items if item.fallback is not None and not item.is_alone}
        await leases.begin([item.key for item in items if item.key not in refreshes])
        if refreshes:
            await leases.begin_refreshes(refreshes)

    async def _must_not_lead(self, items: list[PendingKey], leases: Leases, has_waited_long: bool) -> set[PendingKey]:
        """Return the keys that another caller leads, in this process or in another."""
        leased = [item for item in items if item.is_leader and not leases.is_granted(item.key)]
        if leased and has_waited_long:
            with contextlib.suppress(SerializationError):
                failing = await read_uncounted(self._driver, [failing_key(item.key) for item in leased])
                leased = [item for item in leased if failing_key(item.key) not in failing]
        for item in leased:
            item.waiter.has_polled = True

        for item in items if has_waited_long else ():
            if item.is_leader and leases.is_granted(item.key) and self._singleflight.step_down(item.waiter):
                # Another process has given up, and this caller has spent its time waiting for that.
                item.is_leader = False
        return {*leased, *(item for item in items if not item.is_leader)}

    async def _take_stored(self, present: list[PendingKey], leases: Leases) -> bool:
        """Take the values that others have stored since the miss.

        Returns whether one of them has turned out to be invalid.
        """
        found = await self._get([item.key for item in present])
        for item in present:
            if item.key in found:
                value = found[item.key][0]
                remaining = leases.remaining(item.key)
                is_due = item.is_refresh and self._policy.needs_refresh(value, remaining)
                if self._policy.is_fresh(value, remaining) and not is_due:
                    self._complete(item, value, item.waiter.arrived, None, is_stored=True)
        return len(found) < len(present)
