"""The lock that the Django backend's `lock()` returns, with the interface of redis-py's `Lock`.

It runs the operations of `Cache.lock` (`_locks/operations.py`) on a key of the backend. As in redis-py, `local.token`
names the holder, and a program may assign it.

Invariant: no method reports success unless the server confirmed it. A stall is waited out. In an outage,
`CacheError` is raised, although the backend's other methods would return a miss.
"""

from __future__ import annotations

import functools
import itertools
import logging
import math
import threading
import uuid
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypeAlias, TypeVar

from ..._backends.shared import as_ttl
from ..._backends.stalls import Stalls, Wait
from ..._backends.waiting import WaitingDriver
from ..._base.text import quoted, type_name
from ..._core import CacheError
from ..._drivers.queues import counting
from ..._drivers.sync_driver import SyncDriver, run_sync
from ..._locks import operations as locks
from ..._locks.operations import Holder
from ..._locks.owners import Owners
from ..._locks.queue import Polling
from ..._transactions.view import MISS
from ..._transactions.writes import note_added

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ... import Cache

try:
    # Code that was written for django-redis catches these.
    from redis.exceptions import DataError, LockError, LockNotOwnedError
except ImportError:

    class DataError(TypeError):  # type: ignore[no-redef]
        """A token has an invalid type."""

    class LockError(ValueError):  # type: ignore[no-redef]
        """A lock could not be acquired or released."""

    class LockNotOwnedError(LockError):  # type: ignore[no-redef]
        """The lock has expired, or has another holder."""


__all__ = ["Lock", "LockError", "LockNotOwnedError"]

_Token: TypeAlias = str | bytes | bytearray | memoryview | int | float

_Result = TypeVar("_Result")

_LOG: Final = logging.getLogger("distributed_consistent_cache")

# Without a pause, a greenlet that waits for a lock in the process would never let its holder run.
_SLEEP_MIN_SECONDS: Final = 0.001


class Lock:
    """A lock that is shared by all processes that share the cache. It is not reentrant.

    timeout: seconds after which the lock expires; None for never. sleep: seconds between attempts. blocking: whether
    `acquire` waits. blocking_timeout: the longest wait in seconds; None for no limit. thread_local: with False, another
    thread may release the lock. raise_on_release_error: with False, a `with` block that outlasts its lock only logs
    a warning.

    Its holder's reads see every write of the previous holder, in any cache. The waiters of one process are served in
    order. An attempt or a release that ends with any exception does not leave it held.

    Its methods raise CacheError while the server is down. Without redis-py, import the lock exceptions from this
    module. A lock that was signed with another key counts as held.
    """

    def __init__(
        self,
        open_cache: Callable[[], Cache[Any]],
        name: str,
        *,
        stalls: Stalls | None = None,
        timeout: float | None,
        sleep: float,
        blocking: bool,
        blocking_timeout: float | None,
        thread_local: bool,
        raise_on_release_error: bool = True,
    ) -> None:
        self._open_cache = open_cache
        self._stalls = stalls or Stalls(waits=False)
        self.name = name
        self.timeout = timeout
        self.sleep = sleep
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self.thread_local = thread_local
        self.raise_on_release_error = raise_on_release_error
        self.local = threading.local() if thread_local else SimpleNamespace()
        self.local.token = None
        self._owners = Owners()

    def __enter__(self) -> Self:
        if not self.acquire():
            raise self._error(LockError, f"the lock {quoted(self.name)} has another holder; it was not acquired")
        return self

    def __exit__(self, *_: object) -> None:
        holder = None
        try:
            holder = self._holder(has_entered=True)
            # A forked child also exits the `with` blocks that its parent had entered. It must not release the parent's
            # lock.
            if holder is None or not holder.is_inherited():
                self._release(holder)
        except LockError as error:
            if self.raise_on_release_error:
                raise
            _LOG.warning("%s", error)
        except BaseException as error:
            self._give_up(error, holder, has_entered=True)
            raise

    def register_scripts(self) -> None:
        """Accepted for redis-py. The cache loads its scripts when it connects."""

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: _Token | None = None,
    ) -> bool:
        """Take the lock, and return whether that succeeded. The arguments override those of the lock.

        token: identifies the holder; None for a random one.
        """
        blocking = self.blocking if blocking is None else blocking
        blocking_timeout = self.blocking_timeout if blocking_timeout is None else blocking_timeout
        limit = math.inf if blocking_timeout is None else blocking_timeout
        token = _as_bytes(uuid.uuid4().hex if token is None else token)

        self._owners.exclude()
        holder = self._new_holder(token, sleep=sleep)
        try:
            if is_taken := self._acquire(holder, limit if blocking else 0.0):
                self._owners.add(holder)
                with counting():
                    self.local.holder = holder
                    self.local.token = token
        except BaseException:
            holder.give_up()
            raise
        return is_taken

    def do_acquire(self, token: _Token) -> bool:
        """Try once to take the lock for a token, which this object does not remember."""
        holder = self._new_holder(token)
        try:
            return self._acquire(holder, 0.0)
        except BaseException:
            holder.give_up()
            raise

    def _acquire(self, holder: Holder, limit: float) -> bool:
        driver = SyncDriver(self._open_cache())
        # An unreadable entry blocks the lock: its holder may be a worker that already has the next SECRET_KEY.
        attempt = functools.partial(self._through_stall, holder.take, as_ttl(self.timeout or None))
        if is_taken := run_sync(holder.acquire(driver, attempt, limit)):
            # Record that the key is a lock. A tracked transaction repeats its deletes at the commit, and repeating a
            # delete of this key could release the next holder's lock.
            run_sync(note_added(driver, self.name))
        return is_taken

    def locked(self) -> bool:
        """Return whether any process holds the lock."""
        return run_sync(self._through_stall(locks.read, self.name)).timestamp != MISS

    def owned(self) -> bool:
        """Return whether the caller holds the lock."""
        holder = self._holder()
        return holder is not None and run_sync(self._through_stall(holder.is_owner))

    def release(self) -> None:
        """Release the lock. Raises LockError if it was not acquired, and LockNotOwnedError if it has expired.

        After a CacheError, the release is retried in the background. The call may also be repeated.
        """
        holder = None
        try:
            holder = self._holder()
            self._release(holder)
        except BaseException as error:
            self._give_up(error, holder)
            raise

    def _release(self, holder: Holder | None) -> None:
        holder = self._acquired(holder, "release")
        was_held = run_sync(self._through_stall(holder.release))

        # Without thread_local, another thread may have acquired the lock by now.
        with counting():
            if self.local.holder is holder:
                self.local.token = None
                self.local.holder = None
        if not was_held:
            raise self._not_owned("release")

    def _give_up(self, error: BaseException, holder: Holder | None, *, has_entered: bool = False) -> None:
        """Let the background retry finish a release that has raised.

        holder: None if an interrupt, such as KeyboardInterrupt, came before the holder was looked up.
        """
        if not isinstance(error, LockError | DataError | CacheError):
            holder = holder or self._holder(has_entered=has_entered)
        if holder is not None:
            holder.give_up()

    def do_release(self, expected_token: _Token) -> None:
        """Release the lock that was taken with a token, in any process. Raises LockNotOwnedError if it has another."""
        holder = self._new_holder(expected_token, is_held=True)
        try:
            was_held = run_sync(self._through_stall(holder.release))
        except BaseException:
            holder.give_up()
            raise
        if not was_held:
            raise self._not_owned("release")

    def extend(self, additional_time: float, replace_ttl: bool = False) -> Literal[True]:
        """Add seconds to the lock's TTL, or replace the TTL. Raises as `release` does, or if it has no timeout."""
        self._check_timeout("extend")
        return self.do_extend(additional_time, replace_ttl)

    def do_extend(self, additional_time: float, replace_ttl: bool) -> Literal[True]:
        """`extend`, whatever this object's `timeout` is. Raises as `release` does."""
        holder = self._acquired(self._holder(), "extend")
        if replace_ttl and self.timeout:
            return self._set_ttl(holder, additional_time, "extend")

        remaining = run_sync(WaitingDriver(self._wait()).ttl(self.name))
        # As in redis-py, a lock without a TTL cannot be extended. A timeout of centuries is also stored without one.
        if remaining == MISS or (remaining is None and not self.timeout):
            raise self._not_owned("extend")
        return self._set_ttl(holder, additional_time + (0 if replace_ttl else as_ttl(remaining)), "extend")

    def _set_ttl(self, holder: Holder, ttl: float, action: str) -> Literal[True]:
        call = self._through_stall(holder.extend, as_ttl(ttl)) if ttl > 0 else self._through_stall(holder.is_owner)
        if not run_sync(call):
            raise self._not_owned(action)
        return True

    def reacquire(self) -> Literal[True]:
        """Reset the lock's TTL to its timeout. Raises as `extend` does."""
        self._check_timeout("reacquire")
        return self.do_reacquire()

    def do_reacquire(self) -> Literal[True]:
        """`reacquire`, without the check that this object has a `timeout`."""
        return self._set_ttl(self._acquired(self._holder(), "reacquire"), as_ttl(self.timeout or 0), "reacquire")

    def _check_timeout(self, action: str) -> None:
        self._acquired(self._holder(), action)
        if self.timeout is None:
            raise self._error(LockError, f"cannot {action} the lock {quoted(self.name)}: it has no timeout")

    def _new_holder(self, token: _Token, *, sleep: float | None = None, is_held: bool = False) -> Holder:
        interval = max(self.sleep if sleep is None else sleep, _SLEEP_MIN_SECONDS)
        polling = Polling(functools.partial(itertools.repeat, interval), interval)
        return Holder(self._open_cache(), self.name, _as_text(token), polling, is_held=is_held)

    def _holder(self, *, has_entered: bool = False) -> Holder | None:
        """Return the holder of `local.token`, or None if the caller's own attempt to acquire the lock has failed.

        has_entered: the caller is leaving a `with` block, so it has acquired the lock, and that check is skipped.
        """
        with counting():
            token = getattr(self.local, "token", None)
            holder: Holder | None = getattr(self.local, "holder", None)
        if token is None:
            return None

        if holder is None or holder.token != _as_text(token):
            # The program has assigned the token.
            self.local.holder = holder = self._new_holder(token, is_held=True)
            self._owners.add(holder)
        return holder if has_entered or not self._owners.is_excluded() else None

    def _acquired(self, holder: Holder | None, action: str) -> Holder:
        if holder is None:
            raise self._error(LockError, f"cannot {action} the lock {quoted(self.name)}: it is not acquired")
        return holder

    def _error(self, kind: type[Exception], message: str) -> Exception:
        # In an older redis-py, the exception's constructor takes no `lock_name`, so set the attributes afterwards.
        error = kind(message)
        vars(error).update(message=message, lock_name=self.name)
        return error

    def _not_owned(self, action: str) -> Exception:
        return self._error(
            LockNotOwnedError, f"cannot {action} the lock {quoted(self.name)}: it has expired or was deleted"
        )

    def _wait(self) -> Wait:
        return Wait(SyncDriver(self._open_cache()), self._stalls, raises=True)

    async def _through_stall(self, operation: Callable[..., Awaitable[_Result]], *args: Any) -> _Result:
        """Run an operation until its server answers. An attempt that has failed is undone before the next."""
        wait = self._wait()
        return await wait.run(functools.partial(operation, wait.driver, *args))


def _as_text(token: _Token) -> str:
    """Return the stored form of a token: text, which every serializer can store."""
    return _as_bytes(token).hex()


def _as_bytes(token: _Token) -> bytes:
    """Return a token as redis-py sends it, so that 42, "42" and b"42" are one token."""
    if isinstance(token, bytes | bytearray | memoryview):
        return bytes(token)
    if isinstance(token, str):
        return token.encode()
    if not isinstance(token, bool) and isinstance(token, int | float):
        return repr(token).encode()
    raise DataError(f"token must be bytes, a str or a number, not {type_name(token)}; nothing was done")
