"""Changes that depend on what is there: read, and write if nothing has changed since; else again.

Calls of a process that were refused take turns: else each of a thousand would try a thousand times.
Threads and tasks have the same: see _face.py.
"""

from __future__ import annotations

import contextlib
from operator import index
from typing import TYPE_CHECKING, Any, Final, TypeVar

from .._core import CacheError
from .._text import quoted
from .singleflight import flights_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from .driver import Face

# Who is refused has read before somebody else wrote: that one went on.
TRIES_MAX: Final = 1_000
# What `ttl` says of a key without a value.
_GONE: Final = -1
# Nobody waits for a call that has had its turn for so long.
_TURN_SECONDS: Final = 1.0

_Result = TypeVar("_Result")


async def _until_done(face: Face, key: str, attempt: Callable[[], Awaitable[_Result | None]]) -> _Result:
    """Return the first result of an attempt, which has none if the key was changed since it was read."""
    if (result := await attempt()) is not None:
        return result
    flights, line, seat = flights_of(face.cache), f"dcc:turn:{key}", face.seat()
    try:
        # A call that would hold up the event loop of those before it does not wait.
        with contextlib.suppress(RecursionError):
            while not flights.board(line, seat):
                first = flights.first(seat)
                if not await face.sleep(seat, _TURN_SECONDS) and flights.first(seat) is first:
                    break
        for _ in range(TRIES_MAX):
            if (result := await attempt()) is not None:
                return result
    finally:
        flights.leave(line, seat)
    raise CacheError(
        f"{quoted(key)} was changed by others each time it had been read, {TRIES_MAX:,} times, or was removed with a "
        "timestamp above the clock's; this call changed nothing"
    )


async def add(face: Face, key: str, value: Any, ttl: Any, quorum: Any) -> bool:
    """See `Cache.add`."""
    if await face.compare_and_put(key, value, -1, ttl, quorum):
        return True
    # A look at a value whose tags were cleared removes it, and nothing that came after it.
    return not await face.contains(key) and await face.compare_and_put(key, value, -1, ttl, quorum)


async def replace(face: Face, key: str, value: Any, ttl: Any, quorum: Any) -> bool:
    """See `Cache.replace`."""

    async def attempt() -> bool | None:
        _, timestamp = await face.get(key)
        if timestamp < 0:
            return False
        return True if await face.compare_and_put(key, value, timestamp, ttl, quorum) else None

    return await _until_done(face, key, attempt)


async def incr(face: Face, key: str, by: Any, ttl: Any, quorum: Any) -> int:
    """See `Cache.incr`."""
    by = index(by)

    async def attempt() -> int | None:
        number, timestamp = await face.get(key)
        lifetime = ttl
        if timestamp < 0:
            number = 0
        elif type(number) is not int:
            raise TypeError(f"{quoted(key)} has a value of type {type(number).__name__}, not int; nothing changed")
        else:
            left = await face.ttl(key)
            if left == _GONE:
                # It has ended since, or who has it does not answer: the next look says so.
                return None
            lifetime = float("inf") if left is None else max(left, 0.001)
        return int(number + by) if await face.compare_and_put(key, number + by, timestamp, lifetime, quorum) else None

    return await _until_done(face, key, attempt)


async def pop(face: Face, key: str, default: Any, quorum: Any) -> tuple[Any, int]:
    """See `Cache.pop`."""

    async def attempt() -> tuple[Any, int] | None:
        found = await face.get(key)
        # Also after a miss: what is being computed from before is not to stay.
        if await face.compare_and_remove(key, found[1], quorum) and found[1] >= 0:
            return found
        return (default, -1) if found[1] < 0 and not await face.contains(key) else None

    return await _until_done(face, key, attempt)
