"""Stampede protection.

One call gets values for the keys that it has missed, and computes only those that no other caller does.

  per process        the first waiter of a key leads; the others take its outcome (singleflight.py)
  across processes   a leader needs the key's lease; without it, it polls for the value

Invariant: a computed value is returned even if the cache cannot store it. A call never waits while it could compute.
"""

from __future__ import annotations

import contextlib
import math
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .._context import context_variable
from .._core import CacheError, QuorumError, SerializationError
from .._text import quoted
from .._threads import log_raised
from .._transactions.state import has_written, repeat_at_end, suspended
from . import markers
from .fills import Fills
from .singleflight import Outcome, Waiter, next_sequence, singleflight_of

if TYPE_CHECKING:
    import contextvars
    from collections.abc import Awaitable, Callable, Iterable, Mapping

    from .._core import _Fill
    from .driver import Driver
    from .policy import Policy

# Other processes poll for the value, with exponential backoff between these bounds.
_POLL_SECONDS: Final = 0.002
_POLL_SECONDS_MAX: Final = 0.05
# How often a waiter checks that the leader is still running.
_LEADER_CHECK_SECONDS: Final = 1.0
# After a key's factory has failed in two processes in a row, the others stop queueing for its lease for this long.
_FAILING_SECONDS: Final = 1.0

# As `Outcome.started`, this keeps every follower from taking the value.
_BEFORE_ALL: Final = -1

# The result for a key that the factory of a batch left out.
ABSENT: Final = object()

# The computations that the current one is nested in, for deadlock detection.
_ancestors: contextvars.ContextVar[tuple[Waiter, ...]] = context_variable("dcc_ancestors", default=())


class Raised(NamedTuple):
    """An exception from a factory. It is returned, because a coroutine would turn StopIteration into RuntimeError."""

    error: Exception


class Wanted:
    """A key that a call needs computed."""

    __slots__ = ("fallback", "fill", "has_polled", "has_waited", "is_refresh", "key", "waiter")

    waiter: Waiter

    def __init__(self, key: str, fallback: tuple[Any] | None = None, *, is_refresh: bool = False) -> None:
        """fallback: an older value that may be served instead, in a 1-tuple. is_refresh: that value is still fresh."""
        self.key, self.fallback, self.is_refresh = key, fallback, is_refresh
        self.has_waited = self.has_polled = False
        # A fill that began with the read that missed.
        self.fill: _Fill | None = None


def _failing_key(key: str) -> str:
    return f"dcc:failing:{markers.digest(key)}"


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
        self._driver, self._compute, self._policy, self._may_be_absent = driver, compute, policy, may_be_absent
        self._singleflight = singleflight_of(driver.cache)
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
        return hits

    async def run(self, wanted: list[Wanted]) -> dict[str, Any] | Raised:
        """Return a value or `ABSENT` for each key, or the factory's exception."""
        if wanted and has_written(self._driver.cache):
            return await self._compute_privately([one.key for one in wanted])
        timeout, ancestors, pause = self._policy.timeout, _ancestors.get(), _POLL_SECONDS
        until = math.inf if timeout is None else time.monotonic() + timeout
        for one in wanted:
            one.waiter = self._driver.new_waiter()
        try:
            pending = [one for one in wanted if not self._is_served_during_backoff(one)]
            while pending:
                leading = [one for one in pending if self._singleflight.join(one.key, one.waiter, ancestors)]
                if leading:
                    await self._lead(leading, is_impatient=pause == _POLL_SECONDS_MAX)
                elif (fill := pending[0].fill) is not None:
                    # The leader needs the lease.
                    pending[0].fill = None
                    await self._driver.end_fills([fill])
                if self._raised is not None or len(self._results) == len(wanted):
                    break
                pending = [one for one in pending if one.key not in self._results and self._must_wait(one, until)]
                for one in leading:
                    if one.key in self._results:
                        self._singleflight.leave(one.key, one.waiter, ancestors)
                if any(one.key not in self._results for one in leading):
                    await self._driver.pause(pause)
                    pause = min(2 * pause, _POLL_SECONDS_MAX)
                elif pending and pending[0].waiter.outcome is None:
                    seconds = max(0.0, min(_LEADER_CHECK_SECONDS, until - time.monotonic()))
                    if not await self._driver.sleep(pending[0].waiter, seconds):
                        for one in pending:
                            self._singleflight.skip_stalled_leaders(one.waiter)
                pending = await self._take_outcomes(pending)
            raised, self._raised = self._raised, None
            return self._results if raised is None else raised
        finally:
            for one in wanted:
                self._singleflight.leave(one.key, one.waiter, ancestors)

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
            if one.key in found:
                self._results[one.key] = found[one.key][0]
            elif type(outcome.value) is Raised:
                if not self._policy.stale_on_error or not self._fall_back(one):
                    self._raised = outcome.value
                    return []
            elif one.waiter.arrived < outcome.started and (self._may_be_absent or outcome.value is not ABSENT):
                self._results[one.key] = outcome.value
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

    def _must_wait(self, one: Wanted, until: float) -> bool:
        """Return whether to wait for the caller that computes this key. Raises TimeoutError."""
        is_late = time.monotonic() >= until and one.waiter.outcome is None
        if (one.is_refresh or self._policy.timeout is None or is_late) and self._fall_back(one):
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

    def _complete(self, one: Wanted, outcome: Outcome) -> None:
        self._results[one.key] = outcome.value
        self._singleflight.complete(one.key, one.waiter, outcome)

    async def _lead(self, leading: list[Wanted], *, is_impatient: bool) -> None:
        """Compute those keys that have no value by now, and whose lease no other process holds."""
        async with Fills(self._driver, self._policy) as fills:
            if (fill := leading[0].fill) is None:
                await fills.begin([one.key for one in leading])
            else:
                leading[0].fill = None
                fills.adopt(leading[0].key, fill)
            present = [one for one in leading if fills.has_value(one.key)]
            if present and await self._take_stored(present, fills):
                # Reading an invalid value has removed it, which cancels a fill.
                await fills.end()
                await fills.begin([one.key for one in leading if one.key not in self._results])
            computing = []
            for one in leading:
                if one.key in self._results:
                    continue
                if fills.is_granted(one.key) or (is_impatient and await self._driver.contains(_failing_key(one.key))):
                    computing.append(one)
                else:
                    one.has_polled = True
            if len(computing) < len(leading):
                await fills.end(keep={one.key for one in computing})
            if computing:
                await self._compute_and_store(computing, fills)

    async def _take_stored(self, present: list[Wanted], fills: Fills) -> bool:
        """Take the values that others have stored since the miss.

        Returns whether one of them has turned out to be invalid.
        """
        found = await self._get([one.key for one in present])
        for one in present:
            if one.key in found:
                value, remaining = found[one.key][0], fills.remaining(one.key)
                is_due = one.is_refresh and self._policy.needs_refresh(value, remaining)
                if self._policy.is_fresh(value, remaining) and not is_due:
                    self._complete(one, Outcome(value, one.waiter.arrived, is_stored=True))
        return len(found) < len(present)

    async def _compute_and_store(self, computing: list[Wanted], fills: Fills) -> None:
        await fills.read_markers()
        started, span = next_sequence(), self._singleflight.span
        for one in computing:
            self._count(one.key, "computed")
            if one.is_refresh:
                self._count(one.key, "refreshes")
        before = _ancestors.set((*_ancestors.get(), *(one.waiter for one in computing)))
        began = time.perf_counter()
        try:
            with contextlib.nullcontext() if span is None else span(computing[0].key), fills.reads:
                values = await self._compute([one.key for one in computing])
        except Exception as error:  # noqa: BLE001 - raised again, or logged
            if fills.reads.is_dirty():
                self._raised = Raised(error)
            else:
                await self._fail(computing, error)
            return
        finally:
            each_us = round((time.perf_counter() - began) * 1e6 / len(computing))
            self._tally((one.key for one in computing), "compute_us", each_us)
            # A task whose event loop is gone is finalized in another context.
            with contextlib.suppress(ValueError):
                _ancestors.reset(before)
        if fills.reads.is_dirty():
            # Without an outcome, the next waiter of each key takes over.
            self._results.update({one.key: values.get(one.key, ABSENT) for one in computing})
            return
        timestamps = {one.key: fills.timestamp(one.key) for one in computing}
        # Followers get a value from a snapshot only through the cache, which rejects it if it is outdated.
        started = _BEFORE_ALL if any(fills.is_from_snapshot(one.key) for one in computing) else started
        stored, lost = await fills.store(values)
        for one in computing:
            self._complete(one, Outcome(values.get(one.key, ABSENT), started, is_stored=one.key in stored))
        if not lost:
            return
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

    async def _fail(self, computing: list[Wanted], error: Exception) -> None:
        """Handle the factory's exception.

        Serve older values where that is allowed, and otherwise keep it to be raised.
        """
        for one in computing:
            if (one.is_refresh or self._policy.stale_on_error) and self._fall_back(one):
                self._singleflight.back_off(one.key)
                continue
            self._raised = Raised(error)
            self._singleflight.fail(one.waiter, type(error), Outcome(self._raised, 0, is_stored=False))
            if one.has_polled:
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
            try:
                with fills.reads:
                    values = await self._compute([key])
            except Exception as error:  # noqa: BLE001 - raised again
                return Raised(error)
            timestamp = fills.timestamp(key)
            if fills.reads.is_dirty():
                # The factory may have begun the transaction.
                with contextlib.suppress(CacheError):
                    await self._driver.remove(key, None)
            elif (await fills.store(values))[1]:
                self._count(key, "fills_lost")
                # The caller counts on the older value being gone, even one that another fill has just stored.
                await fills.remove_older(key, timestamp)
            return values[key]
