"""How the framework backends treat a server that does not answer.

A *stall* is the first five seconds in which a server is silent or restarts. After that, it is an *outage*. A *false
miss* is a read that reports a miss only because its server did not answer.

1. In a stall, a call on a stored value waits. A session's call waits for eight seconds. The time counts from when the
   server fell silent (`src/remote/transport/silence.rs`), so later calls in an outage fail at once.
2. A miss is confirmed by a second request, but only if some read of this process has failed meanwhile. So a usual miss
   costs nothing more.
3. A `set` after a failed read of its key is not sent to an unreachable server. For example, a rate limiter's `get`
   fails, so it assumes 0 attempts and sets 1. The journal would later retry that set over the true count of 99.
4. In a request that changes data, such as a POST, a write raises if an outage may lose it (`web_request.py`).
   Otherwise the user would see success for a change that was dropped.
5. Backends that wait can share a cache with backends that do not, such as one with IGNORE_EXCEPTIONS. The waiting ones
   then *mark* their calls with `CALL_WAITS`, and the native module waits only in marked calls.
6. A set, a delete or a clear that has failed is not simply sent again, which could undo a later write. It waits for the
   journal's retry (`retries.py`).
"""

from __future__ import annotations

import contextlib
import functools
import time
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar

from .._base import misses
from .._core import CacheError, NoLiveNodeError, _StallOps
from .._operations.false_misses import UNREACHABLE
from .retries import FailedWrite

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Iterable

    from .._core import Cache
    from .._drivers.driver import Driver
    from .._entries import Entries

_Result = TypeVar("_Result")
# Returns the entries of those keys that have one. Raises if their server cannot tell.
Confirm: TypeAlias = "Callable[[list[str]], Awaitable[dict[str, Any]]]"

# The longest wait of one call, even if several servers stall one after another.
_CALL_SECONDS_MAX: Final = 8.0
# Longer than a usual failover.
_SESSION_SECONDS: Final = 8.0
# A call to a server that is marked down sends nothing, so frequent tries cost the server nothing.
_PAUSE_SECONDS: Final = 0.05
# The server can come back between a request's failed read and its set. A set within this time of that read is skipped
# if the key turns out to have a value: see rule 3.
_REACTION_US: Final = 2_000_000
# Failed reads are recorded in `misses` under this reserved namespace. `misses` drops them when their request ends.
_FAILED: Final = ("\0failed",)

# True during a marked call: see `Stalls.marks_calls`.
CALL_WAITS: Final = ContextVar("dcc_call_waits", default=False)


def call_marked(function: Callable[..., _Result], *args: Any) -> _Result:
    """Call a function whose writes wait out a stall."""
    token = CALL_WAITS.set(True)
    try:
        return function(*args)
    finally:
        CALL_WAITS.reset(token)


async def await_marked(function: Callable[..., Awaitable[_Result]], *args: Any) -> _Result:
    """Call and await a function whose writes wait out a stall."""
    token = CALL_WAITS.set(True)
    try:
        return await function(*args)
    finally:
        # The garbage collector closes an abandoned task in another context, where `reset` raises ValueError.
        with contextlib.suppress(ValueError):
            CALL_WAITS.reset(token)


class Failure(NamedTuple):
    """A failed first try that the backend has made on its fast path. `Wait` continues from it."""

    since_us: int
    """`_StallOps.now_us` at its start."""
    error: CacheError


class Stalls:
    """The stall state of a cache. Its backends that wait share one instance, and those that do not share another."""

    def __init__(self, *, waits: bool) -> None:
        self.waits = waits
        # Whether these backends wait, and others on the same cache do not.
        self.marks_calls = False
        # A copy of the cache's count of failed reads. Each read notes it before it starts, and confirms a miss if the
        # count has changed since (rule 2). The copy saves a native call. If it lags, a miss is confirmed needlessly.
        self.failed_reads = 0
        # Whether any caller has been given a false miss.
        self.has_false_misses = False

    def is_miss_in_doubt(self, cache: Cache[Any], failed_reads_before: int) -> bool:
        """Return whether a read may have failed. failed_reads_before: `failed_reads` from before it."""
        self.failed_reads = failed_reads = _StallOps.failed_reads(cache)
        return failed_reads != failed_reads_before

    def holds_write(self, cache: Cache[Any], key: str) -> bool:
        """Return whether a write must skip the fast path: its server is stalled, or it follows a false miss."""
        if self.has_false_misses and self.has_false_miss(cache, key):
            return True
        return self.waits and _StallOps.is_stalled(cache, key)

    def has_false_miss(self, cache: Cache[Any], key: str) -> bool:
        """Return whether the caller has had a false miss of this key, which is in no namespace."""
        return bool(misses.misses_among(cache, _FAILED, (key,)))

    def note_reads(self, cache: Cache[Any] | None, names: misses.Names, keys: Iterable[str]) -> None:
        """Record that the caller has found these keys, so its earlier false misses no longer count."""
        if self.has_false_misses and cache is not None:
            misses.forget_misses(cache, _FAILED + names, keys)


class Wait:
    """Retries one call while its server does not answer.

    is_page: the call is for a cached page, and does not wait in a stall. is_session: the call is for a session, and
    also waits in the first seconds of an outage. raises: a failed read or a skipped set raises. names: the namespace of
    the call's keys.
    """

    def __init__(
        self,
        driver: Driver,
        stalls: Stalls,
        *,
        is_page: bool = False,
        is_session: bool = False,
        raises: bool = False,
        names: misses.Names = (),
    ) -> None:
        self.driver = driver
        self.stalls = stalls
        self._waits_in_stall = stalls.waits and not is_page
        self._is_session = is_session
        self._raises = raises
        self.names = names
        self._started_at = time.monotonic()
        self._slept_seconds = 0.0

    async def run(
        self,
        attempt: Callable[[], Awaitable[_Result]],
        *,
        is_repeatable: bool = True,
        first_failure: Failure | None = None,
    ) -> _Result:
        """Try until the server answers. Raises the last error when the time is up."""
        # After a QuorumError, the server may have applied the write.
        retry_on = UNREACHABLE if is_repeatable else NoLiveNodeError
        while True:
            try:
                if first_failure is not None:
                    self._count_from(first_failure.since_us)
                    raise first_failure.error
                return await (await_marked(attempt) if self.stalls.marks_calls else attempt())
            except retry_on:
                if not await self.pause():
                    raise
            first_failure = None

    async def write(
        self,
        operation: Callable[..., Awaitable[Any]],
        entries: Entries,
        args: tuple[Any, ...],
        first_failure: Failure | None = None,
    ) -> Any:
        """`run` for a set, a change, a delete or a clear."""
        if first_failure is None:
            attempt = functools.partial(operation, entries, *args)
            key = args[0] if args and not self.names else None
            if self._is_held(key):
                await self._hold(key, attempt)

            since_us = _StallOps.now_us(self.driver.cache)
            try:
                return await (await_marked(attempt) if self.stalls.marks_calls else attempt())
            except UNREACHABLE as error:
                first_failure = Failure(since_us, error)

        failed = FailedWrite(operation, entries, args, first_failure.error, first_failure.since_us)
        return await self.run(failed.resume, first_failure=first_failure)

    async def _hold(self, key: object, attempt: Callable[[], Awaitable[Any]]) -> None:
        """Delay a write until a known stall ends.

        A set that is sent now would fail. If the journal cannot keep its value, such as a large one, the retry would
        delete the key's old value.
        """
        try:
            while self._is_held(key):
                await self._sleep()
        except GeneratorExit:
            raise
        except BaseException:
            # The caller was cancelled or interrupted. Try once anyway: a delete that fails enters the journal, and so
            # is not lost.
            with contextlib.suppress(CacheError):
                await attempt()
            raise

    async def recheck(self, keys: list[str], confirm: Confirm) -> dict[str, Any]:
        """Confirm the misses of these keys, and return the entries of those that have a value after all."""
        try:
            found = await self.run(functools.partial(confirm, keys))
        except UNREACHABLE:
            if self._raises:
                raise
            self.note_false_misses(keys)
            return {}

        self.stalls.note_reads(self.driver.cache, self.names, keys)
        return found

    def note_false_misses(self, keys: Iterable[str]) -> None:
        """Record that the caller takes these keys for absent, although no server has said so."""
        self.stalls.has_false_misses = True
        misses.note_misses(self.driver.cache, _FAILED + self.names, keys)

    async def sets_to_skip(self, keys: Collection[str], confirm: Confirm) -> set[str]:
        """Return the keys that must not be set, because the caller has had a false miss of them: see rule 3.

        In an outage, it raises if that applies to all keys. With `raises`, it raises instead of skipping any key.
        """
        cache = self.driver.cache
        failed_at = misses.misses_among(cache, _FAILED + self.names, keys) if self.stalls.has_false_misses else {}
        if not failed_at:
            return set()

        recent_since = cache.now() - _REACTION_US
        try:
            found = await self.run(functools.partial(confirm, list(failed_at)))
        except UNREACHABLE:
            if self._raises or len(failed_at) == len(keys):
                raise
            return set(failed_at)

        skipped = {key for key in found if self._waits_in_stall and failed_at[key] >= recent_since}
        self.stalls.note_reads(cache, self.names, failed_at.keys() - skipped)
        if skipped and self._raises:
            raise NoLiveNodeError(
                "the cache server did not answer this caller's read of the key, so its new value may rest on a false "
                "miss; nothing was stored. Repeat the request"
            )
        return skipped

    async def pause(self) -> bool:
        """Sleep after a failed try. Returns False instead if the call must give up."""
        is_stall = self._has_time() and _StallOps.is_worth_waiting(self.driver.cache, self._slept_seconds > 0)
        if not is_stall and not self._session_has_time():
            return False

        await self._sleep()
        # Do not try again while all servers are still stalled. The try would fail, after serializing all its values.
        while self._is_held(None):
            await self._sleep()
        return True

    def _count_from(self, since_us: int) -> None:
        """Move the start of this wait back to an earlier try, so that the time of that try counts towards the limit."""
        elapsed_seconds = (_StallOps.now_us(self.driver.cache) - since_us) / 1e6
        self._started_at = min(self._started_at, time.monotonic() - elapsed_seconds)

    def _is_held(self, key: object) -> bool:
        return _StallOps.is_stalled(self.driver.cache, key) and self._has_time()

    def _has_time(self) -> bool:
        return self._waits_in_stall and self._elapsed_seconds() < _CALL_SECONDS_MAX

    def _session_has_time(self) -> bool:
        if not self._is_session:
            return False
        return max(self._elapsed_seconds(), _StallOps.outage_seconds(self.driver.cache)) < _SESSION_SECONDS

    def _elapsed_seconds(self) -> float:
        # Count at least the time slept, so that the wait also ends if a test has frozen the clock.
        return max(time.monotonic() - self._started_at, self._slept_seconds)

    async def _sleep(self) -> None:
        await self.driver.pause(_PAUSE_SECONDS)
        self._slept_seconds += _PAUSE_SECONDS
