"""The locks that `Cache.lock` returns: their arguments, blocks and errors. `_locks/operations.py` has their rules.

Each method that takes or releases a lock catches every exception itself, because an interrupt can come in any function
that it calls. Only one that comes before its first statement can leave the lock held.
"""

from __future__ import annotations

import logging
import math
import uuid
from typing import TYPE_CHECKING, Final, Never, Self

from .._base.hints import hides_unknown, unexpected_keyword
from .._base.text import quoted, type_name
from .._compute.policy import seconds_or_zero, system_random
from .._core import CacheError, _seconds
from .._drivers.sync_driver import run_sync
from .._transactions.view import MISS
from . import operations as locks
from .operations import Holder
from .owners import Owners
from .queue import Polling

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from .._core import _Seconds
    from .._drivers.driver import Driver

_LOG: Final = logging.getLogger("distributed_consistent_cache")

# A waiter's pause doubles between these bounds. A long wait costs the server about 30 attempts a second and process.
_PAUSE_MIN_SECONDS: Final = 0.001
_PAUSE_MAX_SECONDS: Final = 0.05


class LockError(CacheError):
    """A lock could not be acquired, extended or released."""

    __module__ = CacheError.__module__


class LockTimeoutError(LockError, TimeoutError):
    """A lock had another holder for the whole of its `timeout`."""

    __module__ = CacheError.__module__


class LockNotOwnedError(LockError):
    """The caller does not hold the lock: it was not acquired, or is lost."""

    __module__ = CacheError.__module__


def _pauses() -> Iterator[float]:
    longest = _PAUSE_MIN_SECONDS
    while True:
        yield system_random.uniform(longest / 2, longest)
        longest = min(2 * longest, _PAUSE_MAX_SECONDS)


_POLLING: Final = Polling(_pauses, _PAUSE_MAX_SECONDS)


class LockState:
    """The arguments and holders of one lock object. Its coroutines work with either driver."""

    def __init__(self, names: tuple[str, ...], key: str, ttl: _Seconds, timeout: _Seconds | None) -> None:
        """names: those of the namespace. Raises TypeError or ValueError."""
        if not isinstance(key, str):
            raise TypeError(f"key must be str, not {type_name(key)}; nothing was done")

        self.name = key
        self.owners = Owners()
        self._key = locks.lock_key(names, key)
        self._ttl = _seconds("ttl", ttl)
        self._timeout = math.inf if timeout is None else seconds_or_zero("timeout", timeout)

    def new_holder(self, driver: Driver) -> Holder:
        self.owners.exclude()
        return Holder(driver.cache, self._key, uuid.uuid4().hex, _POLLING)

    async def acquire(self, driver: Driver, holder: Holder, blocking: bool, timeout: _Seconds | None) -> bool:
        if not isinstance(blocking, bool):
            raise TypeError("blocking must be a bool; nothing was done. To limit the wait, pass timeout=")

        limit = self._timeout if timeout is None else seconds_or_zero("timeout", timeout)
        is_taken = await holder.acquire(driver, lambda: holder.take(driver, self._ttl), limit if blocking else 0.0)
        if is_taken:
            self.owners.add(holder)
            holder.guard_reads()
        return is_taken

    async def enter(self, driver: Driver, holder: Holder) -> None:
        holder.has_block = True
        if not await self.acquire(driver, holder, blocking=True, timeout=None):
            raise LockTimeoutError(
                f"the lock {quoted(self.name)} still had another holder after {self._timeout:g} s; the block did not "
                "run. Try again, or pass a longer timeout"
            )

    async def release(self, driver: Driver, holder: Holder | None) -> None:
        if holder is None or holder.is_inherited():
            raise self._not_owned("released", holder)

        is_own = self.owners.pin(holder)
        was_held = await holder.release(driver)
        holder.is_over |= not holder.has_block
        if not was_held:
            # Only acquiring ends an exclusion, so a thread that releases for others must not be excluded.
            if is_own:
                self.owners.exclude()
            raise self._not_owned("released", holder)

    async def exit(self, driver: Driver, holder: Holder | None, raised: type[BaseException] | None) -> None:
        # A forked child leaves the blocks that its parent has entered.
        if holder is not None and holder.is_inherited():
            return

        try:
            await self.release(driver, holder)
        except CacheError as error:
            if raised is None:
                raise
            _LOG.warning("a block has raised, and so has the release of its lock: %s", error)
        finally:
            if holder is not None:
                holder.is_over = True

    def give_up(self, error: BaseException, holder: Holder | None, *, has_entered: bool = False) -> None:
        """End a release that has raised. holder: None if an interrupt came before that was known."""
        if not isinstance(error, CacheError) and (holder := holder or self.owners.holder(has_entered=has_entered)):
            holder.give_up()

    async def extend(self, driver: Driver, ttl: _Seconds | None) -> None:
        seconds = self._ttl if ttl is None else _seconds("ttl", ttl)
        holder = self.owners.holder()
        if holder is None or not await holder.extend(driver, seconds):
            raise self._not_owned("extended", holder)

    async def locked(self, driver: Driver) -> bool:
        return (await locks.read(driver, self._key)).timestamp != MISS

    async def owned(self, driver: Driver) -> bool:
        holder = self.owners.holder()
        return holder is not None and await holder.is_owner(driver)

    def _not_owned(self, action: str, holder: Holder | None) -> LockNotOwnedError:
        if holder is None or holder.is_inherited():
            return LockNotOwnedError(
                f"the caller does not hold the lock {quoted(self.name)}; nothing was {action}. "
                "Use the object that acquired it, in the same process"
            )
        return LockNotOwnedError(
            f"the lock {quoted(self.name)} has expired or was lost, so another caller may have taken it; "
            f"nothing was {action}. Pass a longer ttl, or call extend() in time"
        )


class Lock:
    """A lock, as `Cache.lock` returns it, for `with` or `async with`.

    Its methods raise CacheError while the lock's server is unreachable. An
    attempt or a release that ends with any exception does not leave it held.

    Its holder may hand it to another thread or task. One whose own `acquire`
    has failed does not own it, and neither does a forked child.
    """

    def __init__(self, state: LockState, driver: Driver, async_driver: Callable[[], Driver]) -> None:
        """Use `Cache.lock`."""
        self._state = state
        self._driver = driver
        self._async_driver = async_driver

    @hides_unknown
    def acquire(self, blocking: bool = True, timeout: _Seconds | None = None, **unknown: Never) -> bool:
        """Take the lock, and return whether that succeeded.

        blocking: with False, it tries once. timeout: the longest wait in
        seconds; None for the lock's own.
        """
        if unknown:
            raise unexpected_keyword("acquire", unknown, ("blocking", "timeout"))
        holder = self._state.new_holder(self._driver)
        try:
            return run_sync(self._state.acquire(self._driver, holder, blocking, timeout))
        except BaseException:
            holder.give_up()
            raise

    def release(self) -> None:
        """Release the lock. Raises LockNotOwnedError unless it is still held.

        After another CacheError, the release is retried in the background.
        The call may also be repeated.
        """
        holder = None
        try:
            holder = self._state.owners.holder()
            run_sync(self._state.release(self._driver, holder))
        except BaseException as error:
            self._state.give_up(error, holder)
            raise

    def extend(self, ttl: _Seconds | None = None) -> None:
        """Make the lock expire `ttl` seconds from now; None for its own ttl.

        Raises LockNotOwnedError unless it is still held.
        """
        run_sync(self._state.extend(self._driver, ttl))

    def locked(self) -> bool:
        """Return whether any caller holds the lock."""
        return run_sync(self._state.locked(self._driver))

    def owned(self) -> bool:
        """Return whether the caller still holds the lock."""
        return run_sync(self._state.owned(self._driver))

    def __enter__(self) -> Self:
        holder = self._state.new_holder(self._driver)
        try:
            run_sync(self._state.enter(self._driver, holder))
        except BaseException:
            holder.give_up()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        holder = None
        try:
            holder = self._state.owners.holder(has_entered=True)
            run_sync(self._state.exit(self._driver, holder, kind))
        except BaseException as error:
            self._state.give_up(error, holder, has_entered=True)
            raise

    async def __aenter__(self) -> AsyncLock:
        return await AsyncLock(self._state, self._async_driver()).__aenter__()

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        holder = None
        try:
            holder = self._state.owners.holder(has_entered=True)
            await self._state.exit(self._async_driver(), holder, kind)
        except BaseException as error:
            self._state.give_up(error, holder, has_entered=True)
            raise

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

    @hides_unknown
    async def acquire(self, blocking: bool = True, timeout: _Seconds | None = None, **unknown: Never) -> bool:
        """See `Lock.acquire`."""
        if unknown:
            raise unexpected_keyword("acquire", unknown, ("blocking", "timeout"))
        holder = self._state.new_holder(self._driver)
        try:
            return await self._state.acquire(self._driver, holder, blocking, timeout)
        except BaseException:
            holder.give_up()
            raise

    async def release(self) -> None:
        """See `Lock.release`."""
        holder = None
        try:
            holder = self._state.owners.holder()
            await self._state.release(self._driver, holder)
        except BaseException as error:
            self._state.give_up(error, holder)
            raise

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
        holder = self._state.new_holder(self._driver)
        try:
            await self._state.enter(self._driver, holder)
        except BaseException:
            holder.give_up()
            raise
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        holder = None
        try:
            holder = self._state.owners.holder(has_entered=True)
            await self._state.exit(self._driver, holder, kind)
        except BaseException as error:
            self._state.give_up(error, holder, has_entered=True)
            raise

    def __repr__(self) -> str:
        return f"<AsyncLock {quoted(self._state.name)}>"
