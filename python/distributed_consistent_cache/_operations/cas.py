"""Compare-and-swap loops: `add`, `replace`, `incr` and `pop`, for threads and tasks (see driver.py).

Each reads a key, writes only if the key has not changed since, and otherwise retries. After a conflict, the calls of
one process queue up. Without that, n concurrent calls could need n attempts each. Where a server can decide
`add` and `incr` by itself, it does (see single_trip.py).
"""

from __future__ import annotations

from operator import index
from typing import TYPE_CHECKING, Any, Final, TypeVar

from .._base.serialized import serialized_once
from .._base.text import quoted
from .._core import CacheError
from .._singleflight.queues import singleflight_of
from .._transactions import view, writes
from .._transactions.state import is_tracking
from . import single_trip

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from .._drivers.driver import Driver

# A conflict means that another call succeeded, so some call always makes progress.
TRIES_MAX: Final = 1_000
# What `ttl` returns for a key without a value.
_MISS: Final = -1
# A queued call stops waiting if the call at the head of the queue takes longer than this.
_TURN_SECONDS: Final = 1.0

_Result = TypeVar("_Result")


async def _retry_on_conflict(driver: Driver, key: str, attempt: Callable[[], Awaitable[_Result | None]]) -> _Result:
    """Repeat `attempt` until it returns a result. It returns None if the key changed after it was read."""
    if (result := await attempt()) is not None:
        return result

    singleflight = singleflight_of(driver.cache)
    queue_key = f"dcc:turn:{key}"
    waiter = driver.new_waiter()
    try:
        # Skip the queue if waiting would block the event loop of a call that is ahead.
        while not singleflight.join(queue_key, waiter) and not singleflight.would_deadlock(waiter):
            leader = singleflight.leader(waiter)
            if not await driver.sleep(waiter, _TURN_SECONDS) and singleflight.leader(waiter) is leader:
                break

        for _ in range(TRIES_MAX):
            if (result := await attempt()) is not None:
                return result
    finally:
        singleflight.leave(queue_key, waiter)
    raise CacheError(
        f"{quoted(key)} conflicted with other writes {TRIES_MAX:,} times in a row, or was removed with a "
        "timestamp in the future; this call changed nothing"
    )


def _is_any_quorum(quorum: Any) -> bool:
    """Return whether one replica can meet a write quorum. The general path reports an invalid one."""
    return quorum is None or (type(quorum) in (str, int) and quorum in ("one", "majority", "all", 1))


async def add(driver: Driver, key: str, value: Any, ttl: Any, quorum: Any) -> bool:
    """See `Cache.add`."""
    if is_added := await _add(driver, key, serialized_once(driver, value), ttl, quorum):
        await writes.note_added(driver, key)
    return is_added


async def _add(driver: Driver, key: str, value: Any, ttl: Any, quorum: Any) -> bool:
    result = await single_trip.add(driver, key, value, ttl, decodes=False) if _is_any_quorum(quorum) else None
    if result is not None and result.timestamp != _MISS:
        return result.is_applied

    if await driver.compare_and_put(key, value, -1, ttl, quorum):
        return True
    # `contains` removes a value whose tag was cleared, but no later write. So try once more.
    return not await driver.contains(key) and await driver.compare_and_put(key, value, -1, ttl, quorum)


async def replace(driver: Driver, key: str, value: Any, ttl: Any, quorum: Any) -> bool:
    """See `Cache.replace`."""
    value = serialized_once(driver, value)

    async def attempt() -> bool | None:
        _, timestamp = await driver.get(key)
        if timestamp < 0:
            return False
        return True if await driver.compare_and_put(key, value, timestamp, ttl, quorum) else None

    return await _retry_on_conflict(driver, key, attempt)


async def incr(driver: Driver, key: str, by: Any, ttl: Any, quorum: Any) -> int:
    """See `Cache.incr`."""
    by = index(by)
    result = await single_trip.incr(driver, key, by, ttl, quorum, creates=True)
    if result is not None and result.total is not None:
        return result.total

    async def attempt() -> int | None:
        number, timestamp = await driver.get(key)
        storage_ttl = ttl
        if timestamp < 0:
            number = 0
        elif type(number) is not int:
            raise TypeError(f"{quoted(key)} has a value of type {type(number).__name__}, not int; nothing changed")
        else:
            remaining = await driver.ttl(key)
            if remaining == _MISS:
                # The entry has expired since the get, or its replica does not respond. The retry finds out which.
                return None
            storage_ttl = float("inf") if remaining is None else max(remaining, 0.001)

        total: int = number + by
        return total if await driver.compare_and_put(key, total, timestamp, storage_ttl, quorum) else None

    return await _retry_on_conflict(driver, key, attempt)


async def pop(driver: Driver, key: str, default: Any, quorum: Any) -> tuple[Any, int]:
    """See `Cache.pop`."""

    async def attempt() -> tuple[Any, int] | None:
        value, timestamp = await driver.get(key)
        # Remove even after a miss, so that a computation that started earlier cannot store its value.
        if await driver.compare_and_remove(key, timestamp, quorum) and timestamp >= 0:
            return value, timestamp
        return (default, -1) if timestamp < 0 and not await driver.contains(key) else None

    if not is_tracking(driver.cache):
        return await _retry_on_conflict(driver, key, attempt)

    own = view.own_entry(driver.cache, key, default) if view.is_hidden(driver.cache, key) else None
    found, _ = await writes.remove(driver, [key], None, lambda: _retry_on_conflict(driver, key, attempt))
    return own or found
