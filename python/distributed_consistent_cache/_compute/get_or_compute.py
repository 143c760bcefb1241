"""`get_or_compute`: what is there, or what a factory makes of it, once for all who ask.

a hit    its ttl goes on       ->  the value                          (near its end: computed anew beside, for the next)
         only `stale` is left  ->  one computes; the others have the value that is there
a miss   ->  one computes, in this process (_flights.py) and among those that share servers (a lease there)
                 time first  ->  factory  ->  put with that time: it loses to whoever wrote or removed the key meanwhile

Threads and tasks have the same rules. They are coroutines, which never sleep in a thread: its `Face` waits there.

Promise: what was computed is returned, whatever the cache makes of it, and never covers what was written or removed
meanwhile.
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
from .policy import chance, stamp_of
from .singleflight import Landed, Seat, flights_of, moment

if TYPE_CHECKING:
    from collections.abc import Callable

    from .driver import Face, Stamps
    from .policy import Plan

# Who computes among processes says so for this long. When it dies meanwhile, another begins after that; what takes
# longer may be computed twice.
LEASE_SECONDS: Final = 10.0
# Other processes look again after so long, and then after longer and longer.
_PAUSE_SECONDS: Final = 0.002
_PAUSE_SECONDS_MAX: Final = 0.05
# Who waits looks this often whether who computes goes on.
_LOOK_SECONDS: Final = 1.0
_MISS: Final = -1

# The computations that the present one is part of.
_within: contextvars.ContextVar[tuple[Seat, ...]] = contextvars.ContextVar("within", default=())


class Raised(NamedTuple):
    """What a factory raised. It is handed out, as a coroutine would make another error of a StopIteration."""

    error: Exception


def handed_out(result: Any) -> Any:
    """Return what a call came to, or raise it."""
    if type(result) is not Raised:
        return result
    try:
        raise result.error
    finally:
        # Else the error, its traceback and this frame would keep each other.
        del result


async def resolve(face: Face, key: str, factory: Callable[[], Any], plan: Plan, found: tuple[Any, int] | None) -> Any:
    """Return the value of a key of which a `get` said this, or nothing if it could not say; or `Raised`."""
    call = _Call(face, key, factory, plan)
    if found is None or found[1] == _MISS:
        return await call.end()
    left = await face.ttl(key)
    if not plan.is_fresh(found[0], left):
        # What has gone since is no answer any more.
        return await call.end(None if left == _MISS else (found[0],))
    if plan.is_due(found[0], left):
        call.begin_refresh()
    return found[0]


async def renewed(face: Face, key: str, factory: Callable[[], Any], plan: Plan) -> Any:
    """Return what the factory makes now, whatever is there; or `Raised`."""
    return await _Call(face, key, factory, plan).renew()


class _Call:
    """One call that wants a value computed."""

    def __init__(self, face: Face, key: str, factory: Callable[[], Any], plan: Plan) -> None:
        self.face, self.key, self.factory, self.plan = face, key, factory, plan
        self.flights = flights_of(face.cache)

    def _count(self, what: str) -> None:
        # The cache may be closed meanwhile.
        with contextlib.suppress(CacheError):
            self.face.cache._count(self.key, what)

    async def _get(self) -> tuple[Any, int]:
        try:
            return await self.face.get(self.key)
        except (SerializationError, QuorumError):
            # What cannot be read is computed anew, and replaced.
            return None, _MISS

    async def end(self, old: tuple[Any] | None = None) -> Any:
        """Return the value, or `Raised`. old: one that may be an answer though its ttl has ended."""
        if old is not None and self.flights.rests(self.key):
            return self._give(old)
        seat, within = self.face.seat(), _within.get()
        until = math.inf if self.plan.timeout is None else time.monotonic() + self.plan.timeout
        try:
            while not self.flights.board(self.key, seat, within):
                if old is not None and self.plan.timeout is None:
                    return self._give(old)
                self._count("compute_waits")
                while not await self.face.sleep(seat, max(0.0, min(_LOOK_SECONDS, until - time.monotonic()))):
                    if seat.landed is not None or self.flights.is_deserted(seat):
                        break
                    if time.monotonic() >= until:
                        return self._too_late(old)
                landed = seat.landed
                if landed is None:
                    continue
                value, timestamp = await self._get() if landed.is_kept else (None, _MISS)
                if timestamp != _MISS:
                    return value
                if seat.came < landed.began:
                    return landed.value
            pause = _PAUSE_SECONDS
            while (computed := await self._attempt(seat, old)) is None:
                if pause == _PAUSE_SECONDS:
                    self._count("compute_waits")
                if old is not None and self.plan.timeout is None:
                    return self._give(old)
                if time.monotonic() > until:
                    return self._too_late(old)
                await self.face.pause(pause)
                pause = min(2 * pause, _PAUSE_SECONDS_MAX)
            return computed[0]
        finally:
            self.flights.leave(self.key, seat, within)

    def _give(self, old: tuple[Any]) -> Any:
        self._count("stale_answers")
        return old[0]

    def _too_late(self, old: tuple[Any] | None) -> Any:
        if old is not None:
            return self._give(old)
        raise TimeoutError(
            f"{quoted(self.key)} is computed by another for longer than {self.plan.timeout:g} seconds, and goes on"
        )

    async def _attempt(self, seat: Seat, old: tuple[Any] | None, *, ahead: bool = False) -> tuple[Any] | None:
        """Compute it, as the first who sits here. Returns the value, or nothing while another process computes it."""
        # A task that is cancelled while it asks may have been given the lease.
        holder, may = chance.getrandbits(63) + 1, True
        try:
            may, left = await self.face.lease_fill(self.key, holder, int(LEASE_SECONDS * 1000))
            if left != _MISS:
                # Somebody may have put it since.
                value, timestamp = await self._get()
                is_good = self.plan.is_fresh(value, left) and not (ahead and self.plan.is_due(value, left))
                if timestamp != _MISS and is_good:
                    self.flights.land(self.key, seat, Landed(value, seat.came, is_kept=True))
                    return (value,)
            return (await self._fly(seat, old),) if may else None
        finally:
            if may:
                await self._give_back(holder)

    async def _give_back(self, holder: int) -> None:
        # Who cannot be told finds out: the lease ends by itself.
        with contextlib.suppress(CacheError):
            await self.face.lease_fill(self.key, holder, 0)

    async def _fly(self, seat: Seat, old: tuple[Any] | None) -> Any:
        # First the time, then what the value is made of.
        stamps, as_of, began = await self._stamps(), self.face.cache.now(), moment()
        self._count("computed")
        before = _within.set((*_within.get(), seat))
        span = self.flights.span
        try:
            with contextlib.nullcontext() if span is None else span(self.key):
                value = await self.face.call(self.factory)
        except Exception as error:  # noqa: BLE001 - it is raised again, or logged
            if old is None or not self.plan.or_stale:
                return Raised(error)
            self.flights.rest(self.key)
            log_raised(f"{quoted(self.key)} could not be computed; what was there is the answer")
            return self._give(old)
        finally:
            # A task whose event loop is gone is taken apart elsewhere.
            with contextlib.suppress(ValueError):
                _within.reset(before)
        is_kept = await self._put(value, as_of, stamps)
        self.flights.land(self.key, seat, Landed(value, began, is_kept))
        if is_kept:
            return value
        # What was put meanwhile is newer.
        newer, timestamp = await self._get()
        return value if timestamp == _MISS or timestamp < as_of else newer

    async def _stamps(self) -> Stamps:
        """Return the tags as they are now: who clears one from now on clears the value, too."""
        stamps = []
        for tag in self.plan.tags:
            timestamp = _MISS
            # What nobody can keep is not kept either.
            with contextlib.suppress(CacheError):
                _, timestamp = await stamp_of(self.face, tag)
            stamps.append((tag, max(timestamp, 0)))
        return stamps

    async def renew(self) -> Any:
        """Compute it whatever is there. Returns the value, or `Raised`."""
        stamps, as_of = await self._stamps(), self.face.cache.now()
        try:
            value = await self.face.call(self.factory)
        except Exception as error:  # noqa: BLE001 - it is raised again
            return Raised(error)
        await self._put(value, as_of, stamps)
        return value

    async def _put(self, value: Any, as_of: int, stamps: Stamps) -> bool:
        lifetime = self.plan.lifetime(value)
        try:
            if stamps:
                is_kept = await self.face.put_tagged(self.key, value, as_of, lifetime, stamps)
            else:
                is_kept = await self.face.put(self.key, value, as_of, lifetime)
        except (CacheError, MemoryError) as error:
            is_kept = False
            if self.flights.is_first(type(error)):
                log_raised(f"{quoted(self.key)} was computed and cannot be kept: each call computes it anew")
        is_kept = is_kept and not await self._is_cleared(as_of)
        if not is_kept:
            self._count("fills_lost")
        return is_kept

    async def _is_cleared(self, as_of: int) -> bool:
        """Whether it was put among keys that are being removed. Who removes them may not have seen it."""
        if self.plan.cleared is None or (await self.face.lease_fill(self.plan.cleared, 1, 0))[1] == _MISS:
            return False
        _, cleared = await self.face.get(self.plan.cleared, "one")
        return cleared >= as_of and await self.face.compare_and_remove(self.key, as_of, None)

    def begin_refresh(self) -> None:
        """Compute it anew beside, unless somebody is at it, or many others are."""
        if not self.flights.begin_refresh(self.key):
            return
        try:
            self.face.beside(self._refresh, lambda: self.flights.end_refresh(self.key))
        except RuntimeError:
            # There are no more threads. It has time yet.
            self.flights.end_refresh(self.key)

    async def _refresh(self) -> None:
        _within.set(())
        seat = self.face.seat()
        try:
            if self.flights.board(self.key, seat):
                self._count("refreshes")
                # Not if another process does: what is there is good.
                computed = await self._attempt(seat, None, ahead=True)
                handed_out(None if computed is None else computed[0])
        except Exception:  # noqa: BLE001 - whatever it raises is nobody's but the log's
            self.flights.rest(self.key)
            log_raised(f"{quoted(self.key)} could not be computed ahead of its end; it is computed when it has ended")
        finally:
            self.flights.leave(self.key, seat)
