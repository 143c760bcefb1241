"""Stampede protection.

One call gets values for the keys that it has missed, and computes only those that no other caller does.

  per process        the first waiter of a key leads; the others take its outcome (singleflight.py)
  across processes   a leader needs the key's lease; without it, it polls for the value
  after a long wait  a caller computes without the lease (patience.py); its fill is guarded like any other

Invariant: a computed value is returned even if the cache cannot store it. A call never waits while it could compute.
"""

from __future__ import annotations

import contextlib
import logging
import math
import time
from typing import TYPE_CHECKING, Any, Final

from .._core import Cache, CacheError, QuorumError, SerializationError
from .._text import quoted
from .._threads import log_raised
from .._transactions.state import has_written, repeat_at_end, suspended
from . import markers
from .dependencies import inheriting, invalidate_dependents
from .fills import Fills, log_unstorable
from .nesting import Frame
from .patience import Patience
from .runner import Raised
from .sharing import UNSHAREABLE, share, take
from .singleflight import Outcome, Waiter, next_sequence, singleflight_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container, Iterable, Mapping

    from .._core import _Fill, _Lead
    from .dependencies import Stamps
    from .driver import Driver
    from .policy import Policy

_LOG: Final = logging.getLogger("distributed_consistent_cache")

# Other processes poll for the value, with exponential backoff between these bounds.
_POLL_SECONDS: Final = 0.002
_POLL_SECONDS_MAX: Final = 0.05
# How often a waiter checks that the leader is still running, and that the key still has no value.
_LEADER_CHECK_SECONDS: Final = 1.0
# After a key's factory has failed in two processes in a row, the others stop queueing for its lease for this long.
_FAILING_SECONDS: Final = 1.0

# As `Outcome.started`, this keeps every follower from taking the value.
_BEFORE_ALL: Final = -1

# The result for a key that the factory of a batch left out.
ABSENT: Final = object()


class Wanted:
    """A key that a call needs computed."""

    __slots__ = ("fallback", "fill", "has_polled", "has_waited", "is_alone", "is_leader", "is_refresh", "key", "waiter")

    waiter: Waiter

    def __init__(self, key: str, fallback: tuple[Any] | None = None, *, is_refresh: bool = False) -> None:
        """fallback: an older value that may be served instead, in a 1-tuple. is_refresh: that value is still fresh."""
        self.key = key
        self.fallback = fallback
        self.is_refresh = is_refresh
        self.has_waited = self.has_polled = self.is_leader = False
        # The call computes the key although another caller does.
        self.is_alone = False
        # A fill that began with the read that missed.
        self.fill: _Fill | None = None


def _failing_key(key: str) -> str:
    return f"dcc:failing:{markers.digest(key)}"


def _takeover_key(key: str, number: int) -> str:
    """Return the key whose lease lets one process make a takeover. It never gets a value."""
    return f"dcc:takeover:{number}:{markers.digest(key)}"


class Computation:
    """One call that needs values computed."""

    def __init__(
        self,
        driver: Driver,
        compute: Callable[[list[str]], Awaitable[Mapping[str, Any]]],
        policy: Policy,
        *,
        may_be_absent: bool = False,
    ) -> None:
        self._driver = driver
        self._compute = compute
        self._policy = policy
        self._may_be_absent = may_be_absent
        self._singleflight = singleflight_of(driver.cache)
        self._frame = Frame(self._singleflight)
        # The dependencies of the computation that this call is nested in.
        self._outer = inheriting(driver.cache)
        self._results: dict[str, Any] = {}
        self._raised: Raised | None = None

    def _count(self, key: str, what: str) -> None:
        # The cache may have been closed in the meantime.
        with contextlib.suppress(CacheError):
            self._driver.cache._count(key, what)
            self._driver.cache._tally(key, what, 1)

    def _tally(self, keys: Iterable[str], what: str, amount: int) -> None:
        with contextlib.suppress(CacheError):
            for key in keys:
                self._driver.cache._tally(key, what, amount)

    async def _get(self, keys: list[str]) -> dict[str, tuple[Any, int]]:
        """Return the hits among these keys. An unreadable entry is a miss: it is recomputed and overwritten."""
        try:
            if len(keys) != 1:
                hits = await self._driver.get_many(keys) if keys else {}
            else:
                found = await self._driver.get(keys[0])
                hits = {keys[0]: found} if found[1] >= 0 else {}
        except (SerializationError, QuorumError):
            return {}
        # The call has been counted already, by its first read.
        self._tally(hits, "repeats", 1)
        await self._pass_on_hits(hits)
        return hits

    async def _pass_on_hits(self, hits: Mapping[str, tuple[Any, int]]) -> None:
        if self._outer is not None:
            policy = self._policy
            await self._outer.add_hits(
                self._driver, hits, policy.path, policy.function, may_change=not policy.serves_any_hit
            )

    def _pass_on(self, stamps: Stamps | None) -> None:
        if self._outer is not None:
            self._outer.add(None if stamps is None else stamps.items())

    async def run(self, wanted: list[Wanted]) -> dict[str, Any] | Raised:
        """Return a value or `ABSENT` for each key, or the factory's exception."""
        if wanted and has_written(self._driver.cache):
            return await self._compute_privately([one.key for one in wanted])
        frame = self._frame
        pause = _POLL_SECONDS
        has_slept = False
        patience = Patience(self._driver, self._policy, is_nested=frame.parent is not None)
        if wanted and self._outer is not None:
            keys = [one.key for one in wanted]
            await self._outer.add_misses(self._driver, keys, self._policy.path, self._policy.function)
        for one in wanted:
            one.waiter = self._driver.new_waiter()
            one.waiter.frame = frame
            one.is_alone = not one.is_refresh and frame.reenters(one.key)
        try:
            pending = [one for one in wanted if not self._is_served_during_backoff(one)]
            while pending:
                for one in pending:
                    one.is_leader = self._singleflight.join(one.key, one.waiter)
                if has_slept and (number := patience.takeover()):
                    await self._take_over(pending, number)
                else:
                    await self._advance(pending, has_slept=has_slept, is_impatient=pause == _POLL_SECONDS_MAX)
                if self._raised is not None or len(self._results) == len(wanted):
                    break
                pending = [one for one in pending if self._must_wait(one, patience)]
                has_slept = await self._wait(pending, patience, pause)
                if has_slept and any(one.is_leader for one in pending):
                    pause = min(2 * pause, _POLL_SECONDS_MAX)
                pending = await self._take_outcomes(pending)
            raised, self._raised = self._raised, None
            return self._results if raised is None else raised
        finally:
            for one in wanted:
                self._singleflight.leave(one.key, one.waiter)

    async def _wait(self, pending: list[Wanted], patience: Patience, pause: float) -> bool:
        """Sleep until it is time to try again, or mark the keys to compute alone.

        Returns whether it has slept for the full time, without being woken.
        """
        must_stop = await patience.must_compute_alone()
        for one in pending:
            one.is_alone = must_stop or (not one.is_leader and self._singleflight.would_deadlock(one.waiter))
        if not pending or any(one.is_alone or one.waiter.outcome is not None for one in pending):
            return False
        if any(one.is_leader for one in pending):
            await patience.pause(pause)
            return True
        if await patience.sleep(pending[0].waiter, _LEADER_CHECK_SECONDS):
            return False
        for one in pending:
            self._singleflight.skip_stalled_leaders(one.waiter)
        return True

    async def _compute_privately(self, keys: list[str]) -> dict[str, Any] | Raised:
        """Compute for a transaction with uncommitted writes, which neither shares nor takes results."""
        for key in keys:
            self._count(key, "computed")
        try:
            values = await self._compute(keys)
        except Exception as error:  # noqa: BLE001 - raised again
            return Raised(error)
        return {key: values.get(key, ABSENT) for key in keys}

    async def _take_outcomes(self, pending: list[Wanted]) -> list[Wanted]:
        """Take what the leaders have passed on, and return the keys that still need a value."""
        outcomes = [(one, outcome) for one in pending if (outcome := one.waiter.outcome) is not None]
        found = await self._get([one.key for one, outcome in outcomes if outcome.is_stored])
        for one, outcome in outcomes:
            one.waiter.outcome = None
            if one.key in found:
                self._results[one.key] = found[one.key][0]
            elif type(outcome.value) is Raised:
                if not self._policy.stale_on_error or not self._fall_back(one):
                    self._raised = outcome.value
                    self._pass_on(outcome.stamps)
                    return []
            elif one.waiter.arrived >= outcome.started:
                one.is_alone |= outcome.value is UNSHAREABLE
            elif (value := take(outcome.value)) is UNSHAREABLE:
                one.is_alone = True
            elif self._may_be_absent or value is not ABSENT:
                self._results[one.key] = value
                self._pass_on(outcome.stamps)
        return [one for one in pending if one.key not in self._results and not self._is_served_during_backoff(one)]

    def _is_served_during_backoff(self, one: Wanted) -> bool:
        """Serve the older value if the key's factory has just failed."""
        return one.fallback is not None and self._singleflight.is_backing_off(one.key) and self._fall_back(one)

    def _fall_back(self, one: Wanted) -> bool:
        """Serve the older value, if there is one."""
        if one.fallback is not None:
            self._results[one.key] = one.fallback[0]
            if not one.is_refresh:
                self._count(one.key, "stale_answers")
        return one.fallback is not None

    def _must_wait(self, one: Wanted, patience: Patience) -> bool:
        """Return whether to wait for the caller that computes this key, or else leave. Raises TimeoutError."""
        is_late = patience.has_timed_out() and one.waiter.outcome is None
        may_fall_back = one.is_refresh or self._policy.timeout is None or is_late
        if one.key in self._results or (may_fall_back and self._fall_back(one)):
            self._singleflight.leave(one.key, one.waiter)
            return False
        if not one.has_waited:
            one.has_waited = True
            self._count(one.key, "compute_waits")
        if is_late:
            raise TimeoutError(
                f"timed out after {self._policy.timeout:g} seconds waiting for another caller to compute "
                f"{quoted(one.key)}; that computation continues"
            )
        return True

    def _complete(self, one: Wanted, value: Any, started: int, stamps: Stamps | None, *, is_stored: bool) -> None:
        self._results[one.key] = value
        # A follower reads a stored value from the cache. If it is gone by then, only an earlier arrival may use ours.
        if self._singleflight.has_followers(one.waiter, started if is_stored else math.inf):
            outcome = Outcome(share(value), started, is_stored, stamps)
        else:
            outcome = Outcome(None, _BEFORE_ALL, is_stored)
        self._singleflight.complete(one.key, one.waiter, outcome)

    async def _take_over(self, pending: list[Wanted], number: int) -> None:
        """Like `_advance`, and also compute the keys for which no other caller makes the takeover with this number."""
        claimed = {
            _takeover_key(one.key, number): one.key
            for one in pending
            if self._singleflight.claim_takeover(one.waiter, number)
        }
        async with Fills(self._driver, self._policy) as leases:
            await leases.begin(list(claimed))
            granted = {lease: key for lease, key in claimed.items() if leases.is_granted(lease)}
            await leases.end(keep=granted)
            await self._advance(pending, has_slept=True, is_impatient=True, taken_over=set(granted.values()))

    async def _advance(
        self, pending: list[Wanted], *, has_slept: bool, is_impatient: bool, taken_over: Container[str] = ()
    ) -> None:
        """Take the values that the keys have by now, and compute those that this call may compute."""
        active = [
            one
            for one in pending
            if one.is_leader
            or one.is_alone
            or one.key in taken_over
            or (has_slept and self._singleflight.claim_check(one.waiter, _LEADER_CHECK_SECONDS))
        ]
        fill, pending[0].fill = pending[0].fill, None
        if not active:
            if fill is not None:
                # The leader needs the lease.
                await self._driver.end_fills([fill])
            return
        async with Fills(self._driver, self._policy) as fills:
            if fill is None:
                await fills.begin([one.key for one in active])
            else:
                fills.adopt(active[0].key, fill)
            present = [one for one in active if fills.has_value(one.key)]
            if present and await self._take_stored(present, fills):
                # Reading an invalid value has removed it, which cancels a fill.
                await fills.end()
                await fills.begin([one.key for one in active if one.key not in self._results])
            computing = [
                one
                for one in active
                if one.key not in self._results
                and (one.is_alone or one.key in taken_over or await self._may_lead(one, fills, is_impatient))
            ]
            if len(computing) < len(active):
                await fills.end(keep={one.key for one in computing})
            if overdue := [one.key for one in computing if one.key in taken_over]:
                _LOG.warning(
                    "the computation of %s is slow or hangs, so a waiting caller runs the function too. "
                    "If it is only slow, give memoize or get_or_compute a timeout above its duration",
                    quoted(overdue[0]),
                )
            if computing:
                await self._compute_and_store(computing, fills)

    async def _may_lead(self, one: Wanted, fills: Fills, is_impatient: bool) -> bool:
        """Return whether this call leads the key in its process, and need not wait for another process."""
        if not one.is_leader:
            return False
        if fills.is_granted(one.key) or (is_impatient and await self._driver.contains(_failing_key(one.key))):
            return True
        one.has_polled = True
        return False

    async def _take_stored(self, present: list[Wanted], fills: Fills) -> bool:
        """Take the values that others have stored since the miss.

        Returns whether one of them has turned out to be invalid.
        """
        found = await self._get([one.key for one in present])
        for one in present:
            if one.key in found:
                value = found[one.key][0]
                remaining = fills.remaining(one.key)
                is_due = one.is_refresh and self._policy.needs_refresh(value, remaining)
                if self._policy.is_fresh(value, remaining) and not is_due:
                    self._complete(one, value, one.waiter.arrived, None, is_stored=True)
        return len(found) < len(present)

    async def _run_factory(self, keys: list[str], fills: Fills) -> Mapping[str, Any]:
        """Call the factory and serialize its values, which may run the queries of lazy ones."""
        recording = fills.dependencies.recording(self._driver.cache, len(keys))
        with self._frame.computing(set(keys)), fills.reads, recording:
            values = await self._compute(keys)
            await fills.stage(values)
        return values

    async def _compute_and_store(self, computing: list[Wanted], fills: Fills) -> None:
        await fills.read_markers()
        started = next_sequence()
        for one in computing:
            self._count(one.key, "computed")
            if one.is_refresh:
                self._count(one.key, "refreshes")
        await self._run_and_store(computing, fills, started)

    async def _run_and_store(self, computing: list[Wanted], fills: Fills, started: int) -> None:
        began = time.perf_counter()
        span = self._singleflight.span
        try:
            with contextlib.nullcontext() if span is None else span(computing[0].key):
                values = await self._run_factory([one.key for one in computing], fills)
        except Exception as error:  # noqa: BLE001 - raised again, or logged
            if fills.reads.is_dirty():
                self._raised = Raised(error)
            else:
                await self._fail(computing, error, fills)
            return
        finally:
            each_us = round((time.perf_counter() - began) * 1e6 / len(computing))
            self._tally((one.key for one in computing), "compute_us", each_us)
        if fills.reads.is_dirty():
            # Without an outcome, the next waiter of each key takes over.
            self._results.update({one.key: values.get(one.key, ABSENT) for one in computing})
            return
        timestamps = {one.key: fills.timestamp(one.key) for one in computing}
        # Followers get a value from a snapshot only through the cache, which rejects it if it is outdated.
        started = _BEFORE_ALL if any(fills.is_from_snapshot(one.key) for one in computing) else started
        stamps = {one.key: await self._stamps_to_pass_on(one, fills) for one in computing}
        stored, lost = await fills.store()
        stamps.update({key: None for key in lost if not fills.is_unstorable(key)})
        for one in computing:
            self._pass_on(stamps[one.key])
            self._complete(one, values.get(one.key, ABSENT), started, stamps[one.key], is_stored=one.key in stored)
        if lost:
            await self._take_newer(lost, timestamps)

    async def _take_newer(self, lost: list[str], timestamps: Mapping[str, int]) -> None:
        """Count the fills that have lost, and take the values that they have lost to."""
        for key in lost:
            self._count(key, "fills_lost")
        # A read that misses would count the call as a second miss. A batch is not worth a request for each key.
        with contextlib.suppress(QuorumError):
            if len(lost) == 1 and not await self._driver.contains(lost[0]):
                return
        for key, (value, timestamp) in (await self._get(lost)).items():
            # A value that was put during the computation is newer.
            if timestamp >= timestamps[key]:
                self._results[key] = value

    def _leader_of(self, lead: _Lead) -> Wanted:
        one = Wanted(lead.key)
        waiter = self._singleflight.leader_of(lead.key, lead.miss)
        assert waiter is not None, "the miss has not ended"
        one.waiter, one.is_leader = waiter, True
        return one

    async def after_factory(self, lead: _Lead) -> Any:
        """Continue a usual miss. `compute` must repeat the outcome of its factory. Returns the value, or `Raised`."""
        one = self._leader_of(lead)
        async with Fills(self._driver, self._policy) as fills:
            fills.adopt(one.key, lead.fill)
            fills.adopt_stamps(one.key, lead.stamps)
            fills.adopt_serialized(one.key, lead.take_serialized())
            if (scope := lead.miss.scope()) is not None:
                self._frame, fills.dependencies = scope
            one.waiter.frame = self._frame
            if type(self._driver.cache) is not Cache:
                # The factory has begun to track transactions, so it is unknown which it has read from.
                fills.dependencies.is_spoiled = True
            await self._run_and_store([one], fills, lead.started)
        raised, self._raised = self._raised, None
        return self._results[one.key] if raised is None else raised

    async def after_store(self, lead: _Lead, result: bool | Exception) -> Any:
        """Continue a usual miss whose fill has ended with this result. `compute` must repeat its value."""
        one = self._leader_of(lead)
        key = lead.key
        if isinstance(result, Exception):
            log_unstorable(self._driver.cache, key, result)
        stamps = None if result is False else {marker: timestamp for marker, _, timestamp in lead.stamps}
        self._complete(one, (await self._compute([key]))[key], lead.started, stamps, is_stored=result is True)
        if result is not True:
            await self._take_newer([key], {key: lead.fill.timestamp})
        return self._results[key]

    async def _stamps_to_pass_on(self, one: Wanted, fills: Fills) -> Stamps | None:
        # For a value from a snapshot this may take a round trip, and followers get no such value.
        is_unused = self._outer is None and fills.is_from_snapshot(one.key)
        return None if is_unused else await fills.stamps_to_pass_on(one.key)

    async def _fail(self, computing: list[Wanted], error: Exception, fills: Fills) -> None:
        """Handle the factory's exception.

        Serve older values where that is allowed, and otherwise keep it to be raised.
        """
        for one in computing:
            if (one.is_refresh or self._policy.stale_on_error) and self._fall_back(one):
                self._singleflight.back_off(one.key)
                continue
            self._raised = Raised(error)
            # A caller that catches the exception depends on what has caused it.
            stamps = await self._stamps_to_pass_on(one, fills)
            self._pass_on(stamps)
            self._singleflight.fail(one.waiter, type(error), Outcome(self._raised, 0, is_stored=False, stamps=stamps))
            if one.has_polled and not one.is_alone:
                with contextlib.suppress(CacheError), suspended():
                    await self._driver.put(_failing_key(one.key), "", None, _FAILING_SECONDS)
        if self._raised is None and computing[0].is_refresh:
            log_raised(f"{quoted(computing[0].key)} could not be refreshed; it is recomputed when it expires")
        elif self._raised is None:
            log_raised(f"{quoted(computing[0].key)} could not be computed; the stale value was returned")

    async def force(self, key: str) -> Any:
        """Compute and store a value, even on a hit and without the lease. Returns the value, or `Raised`."""
        repeat_at_end(self._driver.cache, key, lambda driver: driver.remove(key, None), only_if_written=True)
        async with Fills(self._driver, self._policy) as fills:
            await fills.begin([key])
            await fills.read_markers()
            before = await self._encoded(key) if fills.has_value(key) else None
            try:
                values = await self._run_factory([key], fills)
            except Exception as error:  # noqa: BLE001 - raised again
                self._pass_on(None)
                return Raised(error)
            timestamp = fills.timestamp(key)
            if fills.reads.is_dirty():
                # The factory may have begun the transaction.
                with contextlib.suppress(CacheError):
                    await self._driver.remove(key, None)
            elif (await fills.store())[1]:
                self._count(key, "fills_lost")
                # The caller counts on the older value being gone, even one that another fill has just stored.
                await fills.remove_older(key, timestamp)
            # The application refreshes after a change, so another value is an invalidation.
            if before is None or before != await self._encoded(key):
                await invalidate_dependents(self._driver, key)
            await self._pass_on_hits({key: (values[key], timestamp)})
            return values[key]

    async def _encoded(self, key: str) -> bytes | None:
        """Return a key's value as it is stored, or None."""
        with contextlib.suppress(CacheError):
            value, timestamp = await self._driver.get(key)
            self._tally([key], "repeats", int(timestamp >= 0))
            return await self._driver.serialize(lambda: self._driver.cache._encoded(value)) if timestamp >= 0 else None
        return None
