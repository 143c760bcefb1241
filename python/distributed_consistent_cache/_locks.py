"""The locks that `Cache.lock` returns: waiting, cancellation and errors. `_operations/locks.py` has their rules."""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
import uuid
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from ._base.text import quoted
from ._compute.policy import seconds_or_zero, system_random
from ._core import CacheError, _seconds
from ._drivers.event_loop import running_loop, running_loop_or_none
from ._drivers.sync_driver import run_sync
from ._operations import locks
from ._transactions.view import MISS

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Awaitable, Callable, Coroutine, Iterator

    from ._core import _Seconds
    from ._drivers.driver import Driver

_Result = TypeVar("_Result")

_LOG: Final = logging.getLogger("distributed_consistent_cache")

# A waiter's pause doubles between these bounds. A long wait costs the server about 30 attempts a second.
_PAUSE_MIN_SECONDS: Final = 0.001
_PAUSE_MAX_SECONDS: Final = 0.05

# An event loop holds only weak references to its tasks.
_TASKS: Final[set[asyncio.Task[Any]]] = set()


class LockError(CacheError):
    """A lock could not be acquired, extended or released."""

    __module__ = CacheError.__module__


class LockTimeoutError(LockError, TimeoutError):
    """A lock had another holder for the whole of its `timeout`."""

    __module__ = CacheError.__module__


class LockNotOwnedError(LockError):
    """The caller does not hold the lock: it was not acquired, or is lost."""

    __module__ = CacheError.__module__


class LockState:
    """The arguments and tokens of one lock object. Its coroutines work with either driver."""

    def __init__(self, names: tuple[str, ...], key: str, ttl: _Seconds, timeout: _Seconds | None) -> None:
        """names: those of the namespace. Raises TypeError or ValueError."""
        if not isinstance(key, str):
            raise TypeError(f"key must be str, not {type(key).__name__}; nothing was done")

        self.name = key
        self._key = locks.lock_key(names, key)
        self._ttl = _seconds("ttl", ttl)
        self._timeout = math.inf if timeout is None else seconds_or_zero("timeout", timeout)
        # By thread or task. If they share the object, one whose lock has expired must not release its successor's.
        self._tokens: dict[object, str] = {}

    async def acquire(
        self, driver: Driver, attempt: Callable[[str], Awaitable[bool]], blocking: bool, timeout: _Seconds | None
    ) -> bool:
        if not isinstance(blocking, bool):
            raise TypeError("blocking must be a bool; nothing was done. To limit the wait, pass timeout=")

        limit = self._timeout if timeout is None else seconds_or_zero("timeout", timeout)
        pauses = _pauses(time.monotonic(), limit if blocking else 0.0)
        token = uuid.uuid4().hex
        while not await attempt(token):
            if (pause := next(pauses, None)) is None:
                return False
            await driver.pause(pause)

        self._tokens.pop(_caller(), None)
        self._tokens[_caller()] = token
        return True

    async def take(self, driver: Driver, token: str) -> bool:
        try:
            return await locks.take(driver, self._key, token, self._ttl)
        except (CacheError, KeyboardInterrupt):
            await self.abandon(driver, token)
            raise

    async def abandon(self, driver: Driver, token: str) -> None:
        """Release a lock that an unfinished attempt may have taken."""
        with contextlib.suppress(CacheError):
            await locks.release(driver, self._key, token)

    def token(self) -> str | None:
        """Return the caller's token, or else the latest: a holder may hand the object to another thread or task."""
        tokens = self._tokens.copy()
        return tokens.get(_caller()) or next(reversed(tokens.values()), None)

    async def release(self, driver: Driver, token: str | None) -> None:
        was_held = token is not None and await locks.release(driver, self._key, token)
        for caller, known in self._tokens.copy().items():
            if known == token:
                self._tokens.pop(caller, None)

        if not was_held:
            raise self._not_owned("released", token)

    async def extend(self, driver: Driver, ttl: _Seconds | None) -> None:
        seconds = self._ttl if ttl is None else _seconds("ttl", ttl)
        token = self.token()
        if token is None or not await locks.extend(driver, self._key, token, seconds):
            raise self._not_owned("extended", token)

    async def locked(self, driver: Driver) -> bool:
        return (await locks.read(driver, self._key)).timestamp != MISS

    async def owned(self, driver: Driver) -> bool:
        token = self.token()
        return token is not None and bool((await locks.read(driver, self._key)).value == token)

    def timed_out(self) -> LockTimeoutError:
        return LockTimeoutError(
            f"the lock {quoted(self.name)} still had another holder after {self._timeout:g} s; the block did not run. "
            "Try again, or pass a longer timeout"
        )

    def _not_owned(self, action: str, token: str | None) -> LockNotOwnedError:
        if token is None:
            return LockNotOwnedError(
                f"this object does not hold the lock {quoted(self.name)}; nothing was {action}. "
                "Use the object that acquired it"
            )
        return LockNotOwnedError(
            f"the lock {quoted(self.name)} has expired or was lost, so another caller may have taken it; "
            f"nothing was {action}. Pass a longer ttl, or call extend() in time"
        )


def _caller() -> object:
    if running_loop_or_none() is None:
        return threading.get_ident()

    from asyncio import current_task

    return current_task()


def _pauses(began: float, limit: float) -> Iterator[float]:
    """Yield the pauses between attempts, until `limit` seconds have passed."""
    slept = 0.0
    longest = _PAUSE_MIN_SECONDS
    # A test may have frozen the clock.
    while (remaining := limit - max(time.monotonic() - began, slept)) > 0:
        pause = min(system_random.uniform(longest / 2, longest), remaining)
        yield pause

        slept += pause
        longest = min(2 * longest, _PAUSE_MAX_SECONDS)


@contextlib.contextmanager
def _keeping(raised: object) -> Iterator[None]:
    """Log the error of a release, if it would replace the exception of the lock's block."""
    try:
        yield
    except CacheError as error:
        if raised is None:
            raise
        _LOG.warning("a block has raised, and its lock could not be released: %s", error)


class Lock:
    """A lock, as `Cache.lock` returns it, for `with` or `async with`.

    Its methods raise CacheError while the lock's server is unreachable.
    """

    def __init__(self, state: LockState, driver: Driver, async_driver: Callable[[], Driver]) -> None:
        """Use `Cache.lock`."""
        self._state = state
        self._driver = driver
        self._async_driver = async_driver

    def acquire(self, blocking: bool = True, timeout: _Seconds | None = None) -> bool:
        """Take the lock, and return whether that succeeded.

        blocking: with False, it tries once. timeout: the longest wait in
        seconds; None for the lock's own.
        """
        return run_sync(self._state.acquire(self._driver, self._attempt, blocking, timeout))

    def _attempt(self, token: str) -> Awaitable[bool]:
        return self._state.take(self._driver, token)

    def release(self) -> None:
        """Release the lock. Raises LockNotOwnedError unless it is still held.

        After another CacheError, the call may be repeated.
        """
        run_sync(self._state.release(self._driver, self._state.token()))

    def extend(self, ttl: _Seconds | None = None) -> None:
        """Make the lock expire `ttl` seconds from now; None for its own ttl.

        Raises LockNotOwnedError unless it is still held.
        """
        run_sync(self._state.extend(self._driver, ttl))

    def locked(self) -> bool:
        """Return whether any caller holds the lock."""
        return run_sync(self._state.locked(self._driver))

    def owned(self) -> bool:
        """Return whether this object still holds the lock."""
        return run_sync(self._state.owned(self._driver))

    def __enter__(self) -> Self:
        if not self.acquire():
            raise self._state.timed_out()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with _keeping(kind):
            self.release()

    async def __aenter__(self) -> AsyncLock:
        return await AsyncLock(self._state, self._async_driver()).__aenter__()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await AsyncLock(self._state, self._async_driver()).__aexit__(kind)

    def __repr__(self) -> str:
        return f"<Lock {quoted(self._state.name)}>"


class AsyncLock:
    """A lock for `async with`: the methods of `Lock` as coroutines.

    A task that is cancelled while it acquires or releases the lock does not
    leave it held.
    """

    def __init__(self, state: LockState, driver: Driver) -> None:
        """Use `AsyncCache.lock`."""
        self._state = state
        self._driver = driver

    async def acquire(self, blocking: bool = True, timeout: _Seconds | None = None) -> bool:
        """See `Lock.acquire`."""
        return await self._state.acquire(self._driver, self._attempt, blocking, timeout)

    async def _attempt(self, token: str) -> bool:
        from asyncio import CancelledError, shield

        attempt = _start(self._state.take(self._driver, token))
        try:
            return await shield(attempt)
        except CancelledError:
            await shield(_start(self._undo(attempt, token)))
            raise

    async def _undo(self, attempt: Awaitable[bool], token: str) -> None:
        from asyncio import gather

        await gather(attempt, return_exceptions=True)
        await self._state.abandon(self._driver, token)

    async def release(self) -> None:
        """See `Lock.release`."""
        from asyncio import shield

        await shield(_start(self._state.release(self._driver, self._state.token())))

    async def extend(self, ttl: _Seconds | None = None) -> None:
        """See `Lock.extend`."""
        await self._state.extend(self._driver, ttl)

    async def locked(self) -> bool:
        """See `Lock.locked`."""
        return await self._state.locked(self._driver)

    async def owned(self) -> bool:
        """See `Lock.owned`."""
        return await self._state.owned(self._driver)

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            raise self._state.timed_out()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with _keeping(kind):
            await self.release()

    def __repr__(self) -> str:
        return f"<AsyncLock {quoted(self._state.name)}>"


def _start(coroutine: Coroutine[Any, Any, _Result]) -> asyncio.Task[_Result]:
    """Run a coroutine in a task that outlives the cancellation of its caller."""
    task = running_loop().create_task(coroutine)
    _TASKS.add(task)
    task.add_done_callback(_TASKS.discard)
    return task
