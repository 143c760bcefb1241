"""`get_or_compute`: a read-through cache lookup with stampede protection.

  hit, within its TTL   ->  return the value; refresh it in the background if it is about to expire
  hit, but stale        ->  one caller recomputes; the others get the stale value
  miss                  ->  one caller computes, per process (singleflight.py) and across processes (a server lease):
                            take a timestamp  ->  call the factory  ->  put with that timestamp

The logic is written as coroutines over a `Driver`, so threads and tasks share it. With a thread they never suspend.

Invariant: a computed value is returned even if the cache cannot store it, and it never overwrites a put or remove that
happened during the computation.
"""

from __future__ import annotations

import contextlib
import contextvars
import math
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .._core import CacheError, QuorumError, SerializationError
from .._text import quoted
from .._threads import log_raised
from .policy import system_random, tag_stamp
from .singleflight import Outcome, Waiter, next_sequence, singleflight_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from .driver import Driver, TagStamps
    from .policy import Policy

# Duration of the lease that lets one process compute a key. If the holder dies, another process takes over after this
# time. A computation that takes longer may run twice.
LEASE_SECONDS: Final = 10.0
# Other processes poll for the value, with exponential backoff between these bounds.
_POLL_SECONDS: Final = 0.002
_POLL_SECONDS_MAX: Final = 0.05
# How often a waiter checks that the leader is still running.
_LEADER_CHECK_SECONDS: Final = 1.0
_MISS: Final = -1

# The computations that the current one is nested in, for deadlock detection.
_ancestors: contextvars.ContextVar[tuple[Waiter, ...]] = contextvars.ContextVar("ancestors", default=())


class Raised(NamedTuple):
    """An exception from a factory. It is returned, because a coroutine would turn StopIteration into RuntimeError."""

    error: Exception


def unwrap(result: Any) -> Any:
    """Return the value, or raise the exception if the result is a `Raised`."""
    if type(result) is not Raised:
        return result
    try:
        raise result.error
    finally:
        # Break the reference cycle between the exception, its traceback and this frame.
        del result


async def resolve(
    driver: Driver, key: str, factory: Callable[[], Any], policy: Policy, found: tuple[Any, int] | None
) -> Any:
    """Return the value of a key, computing it if needed, or `Raised`.

    found: the result of the caller's `get`, or None if that failed.
    """
    call = _Call(driver, key, factory, policy)
    if found is None or found[1] == _MISS:
        return await call.run()
    remaining = await driver.ttl(key)
    if not policy.is_fresh(found[0], remaining):
        # An entry that has disappeared since the get must not be served as a stale value.
        return await call.run(None if remaining == _MISS else (found[0],))
    if policy.needs_refresh(found[0], remaining):
        call.begin_refresh()
    return found[0]


async def recompute(driver: Driver, key: str, factory: Callable[[], Any], policy: Policy) -> Any:
    """Call the factory and store its result, even on a hit. Returns the value, or `Raised`."""
    return await _Call(driver, key, factory, policy).recompute()


class _Call:
    """One call that needs a value computed."""

    def __init__(self, driver: Driver, key: str, factory: Callable[[], Any], policy: Policy) -> None:
        self.driver, self.key, self.factory, self.policy = driver, key, factory, policy
        self.singleflight = singleflight_of(driver.cache)

    def _count(self, what: str) -> None:
        # The cache may have been closed in the meantime.
        with contextlib.suppress(CacheError):
            self.driver.cache._count(self.key, what)

    async def _get(self) -> tuple[Any, int]:
        try:
            return await self.driver.get(self.key)
        except (SerializationError, QuorumError):
            # Treat an unreadable entry as a miss: it is recomputed and overwritten.
            return None, _MISS

    async def run(self, stale_value: tuple[Any] | None = None) -> Any:
        """Return the value, or `Raised`. stale_value: a value past its TTL that may still be served, in a 1-tuple."""
        if stale_value is not None and self.singleflight.is_backing_off(self.key):
            return self._serve_stale(stale_value)
        waiter, ancestors = self.driver.new_waiter(), _ancestors.get()
        until = math.inf if self.policy.timeout is None else time.monotonic() + self.policy.timeout
        try:
            while not self.singleflight.join(self.key, waiter, ancestors):
                if stale_value is not None and self.policy.timeout is None:
                    return self._serve_stale(stale_value)
                self._count("compute_waits")
                while not await self.driver.sleep(
                    waiter, max(0.0, min(_LEADER_CHECK_SECONDS, until - time.monotonic()))
                ):
                    if waiter.outcome is not None or self.singleflight.skip_stalled_leaders(waiter):
                        break
                    if time.monotonic() >= until:
                        return self._time_out(stale_value)
                outcome = waiter.outcome
                if outcome is None:
                    continue
                value, timestamp = await self._get() if outcome.is_stored else (None, _MISS)
                if timestamp != _MISS:
                    return value
                if waiter.arrived < outcome.started:
                    return outcome.value
            pause = _POLL_SECONDS
            while (computed := await self._lead(waiter, stale_value)) is None:
                if pause == _POLL_SECONDS:
                    self._count("compute_waits")
                if stale_value is not None and self.policy.timeout is None:
                    return self._serve_stale(stale_value)
                if time.monotonic() > until:
                    return self._time_out(stale_value)
                await self.driver.pause(pause)
                pause = min(2 * pause, _POLL_SECONDS_MAX)
            return computed[0]
        finally:
            self.singleflight.leave(self.key, waiter, ancestors)

    def _serve_stale(self, stale_value: tuple[Any]) -> Any:
        self._count("stale_answers")
        return stale_value[0]

    def _time_out(self, stale_value: tuple[Any] | None) -> Any:
        if stale_value is not None:
            return self._serve_stale(stale_value)
        raise TimeoutError(
            f"timed out after {self.policy.timeout:g} seconds waiting for another caller to compute "
            f"{quoted(self.key)}; that computation continues"
        )

    async def _lead(self, waiter: Waiter, stale_value: tuple[Any] | None, *, ahead: bool = False) -> tuple[Any] | None:
        """Compute as the leader. Returns the result in a 1-tuple, or None if another process has the lease."""
        # Assume that the lease is held: a task that is cancelled during the request may have been granted it.
        holder, has_lease = system_random.getrandbits(63) + 1, True
        try:
            has_lease, remaining = await self.driver.lease_fill(self.key, holder, int(LEASE_SECONDS * 1000))
            if remaining != _MISS:
                # Another caller may have stored the value since the miss.
                value, timestamp = await self._get()
                is_good = self.policy.is_fresh(value, remaining) and not (
                    ahead and self.policy.needs_refresh(value, remaining)
                )
                if timestamp != _MISS and is_good:
                    self.singleflight.complete(self.key, waiter, Outcome(value, waiter.arrived, is_stored=True))
                    return (value,)
            return (await self._compute(waiter, stale_value),) if has_lease else None
        finally:
            if has_lease:
                await self._release_lease(holder)

    async def _release_lease(self, holder: int) -> None:
        # If the server cannot be reached, the lease expires by itself.
        with contextlib.suppress(CacheError):
            await self.driver.lease_fill(self.key, holder, 0)

    async def _compute(self, waiter: Waiter, stale_value: tuple[Any] | None) -> Any:
        # Take the timestamp before the factory reads its source, so that any later write wins.
        stamps, as_of, started = await self._stamps(), self.driver.cache.now(), next_sequence()
        self._count("computed")
        before = _ancestors.set((*_ancestors.get(), waiter))
        span = self.singleflight.span
        try:
            with contextlib.nullcontext() if span is None else span(self.key):
                value = await self.driver.call(self.factory)
        except Exception as error:  # noqa: BLE001 - raised again, or logged
            if stale_value is None or not self.policy.stale_on_error:
                return Raised(error)
            self.singleflight.back_off(self.key)
            log_raised(f"{quoted(self.key)} could not be computed; the stale value was returned")
            return self._serve_stale(stale_value)
        finally:
            # A task whose event loop is gone is finalized in another context.
            with contextlib.suppress(ValueError):
                _ancestors.reset(before)
        is_stored = await self._put(value, as_of, stamps)
        self.singleflight.complete(self.key, waiter, Outcome(value, started, is_stored))
        if is_stored:
            return value
        # A value that was put during the computation is newer.
        newer, timestamp = await self._get()
        return value if timestamp == _MISS or timestamp < as_of else newer

    async def _stamps(self) -> TagStamps:
        """Return the current timestamps of the tags. Clearing a tag after this also invalidates the value."""
        stamps = []
        for tag in self.policy.tags:
            timestamp = _MISS
            # If the tag's entry cannot be stored, the value cannot be stored either.
            with contextlib.suppress(CacheError):
                _, timestamp = await tag_stamp(self.driver, tag)
            stamps.append((tag, max(timestamp, 0)))
        return stamps

    async def recompute(self) -> Any:
        """Compute and store the value, even on a hit. Returns the value, or `Raised`."""
        stamps, as_of = await self._stamps(), self.driver.cache.now()
        try:
            value = await self.driver.call(self.factory)
        except Exception as error:  # noqa: BLE001 - raised again
            return Raised(error)
        await self._put(value, as_of, stamps)
        return value

    async def _put(self, value: Any, as_of: int, stamps: TagStamps) -> bool:
        storage_ttl = self.policy.storage_ttl(value)
        try:
            if stamps:
                is_stored = await self.driver.put_tagged(self.key, value, as_of, storage_ttl, stamps)
            else:
                is_stored = await self.driver.put(self.key, value, as_of, storage_ttl)
        except (CacheError, MemoryError) as error:
            is_stored = False
            if self.singleflight.should_log(type(error)):
                log_raised(f"{quoted(self.key)} was computed but cannot be stored, so every call recomputes it")
        is_stored = is_stored and not await self._is_cleared(as_of)
        if not is_stored:
            self._count("fills_lost")
        return is_stored

    async def _is_cleared(self, as_of: int) -> bool:
        """Remove the value if it raced with `invalidate_all`, whose scan may miss it. Returns whether it did."""
        if self.policy.cleared is None or (await self.driver.lease_fill(self.policy.cleared, 1, 0))[1] == _MISS:
            return False
        _, cleared = await self.driver.get(self.policy.cleared, "one")
        return cleared >= as_of and await self.driver.compare_and_remove(self.key, as_of, None)

    def begin_refresh(self) -> None:
        """Recompute in the background, unless the key is being computed or too many refreshes are running."""
        if not self.singleflight.begin_refresh(self.key):
            return
        try:
            self.driver.spawn(self._refresh, lambda: self.singleflight.end_refresh(self.key))
        except RuntimeError:
            # No thread could be started. The value has not expired yet, so skip the refresh.
            self.singleflight.end_refresh(self.key)

    async def _refresh(self) -> None:
        _ancestors.set(())
        waiter = self.driver.new_waiter()
        try:
            if self.singleflight.join(self.key, waiter):
                self._count("refreshes")
                # Does nothing if another process holds the lease: the current value is still fresh.
                computed = await self._lead(waiter, None, ahead=True)
                unwrap(None if computed is None else computed[0])
        except Exception:  # noqa: BLE001 - there is no caller to raise it to
            self.singleflight.back_off(self.key)
            log_raised(f"{quoted(self.key)} could not be refreshed in the background; it is recomputed when it expires")
        finally:
            self.singleflight.leave(self.key, waiter)
