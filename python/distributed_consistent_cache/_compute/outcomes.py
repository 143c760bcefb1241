"""The results of one call that has missed, and how they reach its followers and the computation around it.

Invariant: a computed value is returned even if the cache cannot store it.
"""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING, Any, Final

from .._base.counting import count_event
from .._base.text import quoted
from .._core import CacheError, QuorumError, SerializationError, _Counter, _FactoryScope
from .._drivers.queues import Outcome, singleflight_of
from .._drivers.runner import Raised
from .._runtime.threads import log_raised
from .._transactions.state import suspended
from .dependencies import add_hits, inheriting
from .pending_key import PendingKey, failing_key, read_uncounted, revalidate
from .sharing import share

if TYPE_CHECKING:
    from collections.abc import Mapping

    from .._drivers.driver import Driver
    from .dependencies import Stamps
    from .fills import Fills
    from .policy import Policy

# After a key's factory has failed in two processes in a row, the others stop queueing for its lease for this long.
_FAILING_SECONDS: Final = 1.0

# As `Outcome.started`, this keeps every follower from taking the value.
_BEFORE_ALL: Final = -1

# The result for a key that the factory of a batch left out.
ABSENT: Final = object()


class Outcomes:
    """The results of one call, by key."""

    def __init__(self, driver: Driver, policy: Policy) -> None:
        self._driver = driver
        self._policy = policy
        self._singleflight = singleflight_of(driver.cache)
        # The computation that depends on this call.
        self._outer = inheriting(driver.cache)
        self._results: dict[str, Any] = {}
        self._raised: Raised | None = None

    def take(self) -> dict[str, Any] | Raised:
        """Return a value or `ABSENT` for each key, or the factory's exception, which this object must not keep."""
        raised = self._raised
        self._raised = None
        return raised or self._results

    async def _get(self, keys: list[str]) -> dict[str, tuple[Any, int]]:
        """Return the hits among these keys. An unreadable entry is a miss: it is recomputed and overwritten."""
        try:
            hits = await read_uncounted(self._driver, keys)
        except (SerializationError, QuorumError):
            return {}

        policy = self._policy
        await add_hits(self._driver, hits, policy.path, policy.function, may_change=not policy.serves_any_hit)
        return hits

    def _pass_on(self, stamps: Stamps | None) -> None:
        if self._outer is None:
            return
        if stamps is None:
            self._outer.spoil()
        else:
            self._outer.add(self._driver.cache, list(stamps.items()))

    def _fall_back(self, item: PendingKey) -> bool:
        """Serve the older value, if there is one."""
        if item.fallback is not None:
            self._results[item.key] = item.fallback.value
            if not item.is_refresh and self._policy.background_seconds is None:
                count_event(self._driver.cache, item.key, _Counter.STALE_ANSWERS)
        return item.fallback is not None

    def _complete(self, item: PendingKey, value: Any, started: int, stamps: Stamps | None, *, is_stored: bool) -> None:
        self._results[item.key] = value
        # A follower reads a stored value from the cache. If it is gone by then, only an earlier arrival may use ours.
        if self._singleflight.has_followers(item.waiter, started if is_stored else math.inf):
            outcome = Outcome(share(value), started, is_stored, stamps)
        else:
            outcome = Outcome(None, _BEFORE_ALL, is_stored)
        self._singleflight.complete(item.queue_key, item.waiter, outcome)

    async def publish(self, computing: list[PendingKey], values: Mapping[str, Any], fills: Fills, started: int) -> None:
        """Take the factory's values after `Fills.store`, and wake the followers. started: see `Outcome`."""
        if fills.is_dirty():
            # Without an outcome, the next waiter of each key takes over.
            self._results.update({item.key: values.get(item.key, ABSENT) for item in computing})
            return

        # Followers get a value from a snapshot only through the cache, which rejects it if it is outdated.
        started = _BEFORE_ALL if any(fills.is_from_snapshot(item.key) for item in computing) else started
        if fills.scope.must_be_kept:
            self._keep_unstored(values, fills.scope)
            # It may have reused results from before a follower's call.
            started = _BEFORE_ALL

        fills.log_errors()
        stored = set(fills.stored)
        lost = fills.lost()
        stamps = await self._stamps_to_pass_on(computing, fills)
        stamps.update({key: None for key in lost if key not in fills.unstorable})

        for item in computing:
            self._pass_on(stamps[item.key])
            self._complete(item, values.get(item.key, ABSENT), started, stamps[item.key], is_stored=item.key in stored)
        if lost:
            await self._take_newer(lost, {key: fills.timestamp(key) for key in lost})

    def interrupt(self, fills: Fills) -> None:
        """Record that the factory was cancelled. A caller that survives that depends on what has caused it."""
        for used in fills.stamps_so_far():
            self._pass_on(used)

    def _keep_unstored(self, values: Mapping[str, Any], scope: _FactoryScope) -> None:
        for key, value in values.items():
            scope.keep(key, share(value))
        if self._outer is not None and scope.is_over_limit:
            self._outer.spoil(is_over_limit=True)

    async def _take_newer(self, lost: list[str], timestamps: Mapping[str, int]) -> None:
        """Count the fills that have lost, and take the values that they have lost to."""
        for key in lost:
            count_event(self._driver.cache, key, _Counter.FILLS_LOST)

        for key, (value, timestamp) in (await self._get(lost)).items():
            # A value that was put during the computation is newer.
            if timestamp >= timestamps[key]:
                self._results[key] = value

    async def _stamps_to_pass_on(self, items: list[PendingKey], fills: Fills) -> dict[str, Stamps | None]:
        # For a value from a snapshot this may take a round trip, and followers get no such value.
        keys = [item.key for item in items]
        used = {key for key in keys if self._outer is not None or not fills.is_from_snapshot(key)}
        found = await fills.stamps_to_pass_on(used) if used else {}
        return {key: found.get(key) for key in keys}

    async def fail(self, computing: list[PendingKey], error: Exception, fills: Fills) -> None:
        """Handle the factory's exception.

        Serve older values where that is allowed, and otherwise keep it to be raised.
        """
        if fills.is_dirty():
            self._raised = Raised(error)
            return

        await revalidate(self._driver, computing, self._policy)
        failed = []
        for item in computing:
            if (item.is_refresh or self._policy.stale_on_error) and self._fall_back(item):
                self._singleflight.back_off(item.queue_key)
            else:
                self._raised = Raised(error)
                failed.append(item)

        # A caller that catches the exception depends on what has caused it.
        stamps = await self._stamps_to_pass_on(failed, fills)
        for item in failed:
            self._pass_on(stamps[item.key])
            outcome = Outcome(self._raised, 0, is_stored=False, stamps=stamps[item.key])
            self._singleflight.fail(item.waiter, type(error), outcome)

        if polled := [failing_key(item.key) for item in failed if item.waiter.has_polled and not item.is_alone]:
            with contextlib.suppress(CacheError), suspended():
                await self._driver.put_many(dict.fromkeys(polled, ""), _FAILING_SECONDS)

        if self._raised is None and computing[0].is_refresh:
            log_raised(f"{quoted(computing[0].key)} could not be refreshed; it is recomputed when it expires")
        elif self._raised is None:
            log_raised(f"{quoted(computing[0].key)} could not be computed; the stale value was returned")
