"""The lock that the Django backend's `lock()` returns, with the interface of redis-py's `Lock`.

A lock is an entry whose value is its holder's token. It is taken, extended and released by compare-and-swap.

Invariant: no method reports success unless the server confirmed it. A stall is waited out. In an outage,
`CacheError` is raised, although the backend's other methods would return a miss.
"""

from __future__ import annotations

import functools
import logging
import math
import threading
import time
import uuid
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, Literal, Self, TypeAlias

from ..._base.text import quoted
from ..._drivers.sync_driver import SyncDriver, run_sync
from ..._operations.cas import Entry, read_or_skip
from ..._runtime import green
from ..._transactions.view import MISS
from .._misses import UNREACHABLE
from .._shared import as_ttl
from .._stalls import Failure, Stalls, Wait, await_marked
from .._waiting import WaitingDriver

if TYPE_CHECKING:
    from collections.abc import Callable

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

_LOG: Final = logging.getLogger("distributed_consistent_cache")


class Lock:
    """A lock that is shared by all processes that share the cache. It is not reentrant.

    timeout: seconds after which the lock expires; None for never. sleep: seconds between attempts. blocking: whether
    `acquire` waits. blocking_timeout: the longest wait in seconds; None for no limit. thread_local: with False, another
    thread may release the lock. raise_on_release_error: with False, a `with` block that outlasts its lock only logs
    a warning.

    Its holder's reads see every write of the previous holder, in any cache.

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

    def __enter__(self) -> Self:
        if not self.acquire():
            raise self._error(LockError, f"the lock {quoted(self.name)} has another holder; it was not acquired")
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.release()
        except LockError as error:
            if self.raise_on_release_error:
                raise
            _LOG.warning("%s", error)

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
        sleep = self.sleep if sleep is None else sleep
        blocking = self.blocking if blocking is None else blocking
        blocking_timeout = self.blocking_timeout if blocking_timeout is None else blocking_timeout
        deadline = math.inf if blocking_timeout is None else time.monotonic() + blocking_timeout
        token = _as_bytes(uuid.uuid4().hex if token is None else token)

        while not self.do_acquire(token):
            if not blocking or time.monotonic() + sleep > deadline:
                return False
            green.sleep(sleep)

        self.local.token = token
        return True

    def do_acquire(self, token: _Token) -> bool:
        """Try once to take the lock for a token, which this object does not remember."""
        # An unreadable entry blocks the lock: its holder may be a worker that already has the next SECRET_KEY.
        return self._write("add", _as_text(token), as_ttl(self.timeout or None))

    def locked(self) -> bool:
        """Return whether any process holds the lock."""
        return self._read().timestamp != MISS

    def owned(self) -> bool:
        """Return whether this object holds the lock."""
        token = getattr(self.local, "token", None)
        return token is not None and self._timestamp_if_held(token) is not None

    def release(self) -> None:
        """Release the lock. Raises LockError if it was not acquired, and LockNotOwnedError if it has expired.

        After a CacheError, the call may be repeated.
        """
        token = self._token("release")
        try:
            self.do_release(token)
        except LockNotOwnedError:
            self._forget(token)
            raise
        self._forget(token)

    def do_release(self, expected_token: _Token) -> None:
        """Release the lock that was taken with a token, in any process. Raises LockNotOwnedError if it has another."""
        timestamp = self._timestamp_if_held(expected_token)
        if timestamp is None or not self._remove(timestamp):
            raise self._not_owned("release")

    def extend(self, additional_time: float, replace_ttl: bool = False) -> Literal[True]:
        """Add seconds to the lock's TTL, or replace the TTL. Raises as `release` does, or if it has no timeout."""
        self._check_timeout("extend")
        return self.do_extend(additional_time, replace_ttl)

    def do_extend(self, additional_time: float, replace_ttl: bool) -> Literal[True]:
        """`extend`, whatever this object's `timeout` is. Raises as `release` does."""
        token = self._token("extend")
        timestamp = self._timestamp_if_held(token)
        remaining = run_sync(self._driver().ttl(self.name))
        # As in redis-py, a lock without a TTL cannot be extended. A timeout of centuries is also stored without one.
        has_no_ttl = remaining is None and not self.timeout
        if timestamp is None or has_no_ttl or remaining == MISS:
            raise self._not_owned("extend")

        ttl = additional_time if replace_ttl else as_ttl(remaining) + additional_time
        return self._set_ttl(token, timestamp, as_ttl(ttl))

    def _set_ttl(self, token: _Token, timestamp: int, ttl: float) -> Literal[True]:
        # `touch` has no condition, so it could extend the next holder's lock.
        if ttl > 0 and not self._write("compare_and_put", _as_text(token), timestamp, ttl=ttl):
            raise self._not_owned("extend")
        return True

    def reacquire(self) -> Literal[True]:
        """Reset the lock's TTL to its timeout. Raises as `extend` does."""
        self._check_timeout("reacquire")
        return self.do_reacquire()

    def do_reacquire(self) -> Literal[True]:
        """`reacquire`, without the check that this object has a `timeout`."""
        token = self._token("reacquire")
        if (timestamp := self._timestamp_if_held(token)) is None:
            raise self._not_owned("reacquire")
        return self._set_ttl(token, timestamp, as_ttl(self.timeout or 0))

    def _check_timeout(self, action: str) -> None:
        self._token(action)
        if self.timeout is None:
            raise self._error(LockError, f"cannot {action} the lock {quoted(self.name)}: it has no timeout")

    def _forget(self, token: _Token) -> None:
        # Without thread_local, another thread may have acquired the lock by now.
        if self.local.token == token:
            self.local.token = None

    def _token(self, action: str) -> _Token:
        token: _Token | None = getattr(self.local, "token", None)
        if token is None:
            raise self._error(LockError, f"cannot {action} the lock {quoted(self.name)}: it is not acquired")
        return token

    def _error(self, kind: type[Exception], message: str) -> Exception:
        # The constructor of an older redis-py takes no name.
        error = kind(message)
        vars(error).update(message=message, lock_name=self.name)
        return error

    def _not_owned(self, action: str) -> Exception:
        return self._error(
            LockNotOwnedError, f"cannot {action} the lock {quoted(self.name)}: it has expired or was deleted"
        )

    def _timestamp_if_held(self, token: _Token) -> int | None:
        entry = self._read()
        return entry.timestamp if entry.is_present and entry.value == _as_text(token) else None

    def _driver(self) -> WaitingDriver:
        return WaitingDriver(Wait(SyncDriver(self._open_cache()), self._stalls, raises=True))

    def _read(self) -> Entry:
        return run_sync(read_or_skip(self._driver(), self.name))

    def _write(self, method: str, *args: Any, **kwargs: Any) -> bool:
        driver = self._driver()
        attempt = functools.partial(driver.forward, getattr(driver.cache, method), self.name, *args, **kwargs)
        return run_sync(driver.wait.run(attempt, is_repeatable=False))

    def _remove(self, timestamp: int) -> bool:
        driver = self._driver()
        attempt = functools.partial(driver.compare_and_remove, self.name, timestamp, None)
        try:
            return run_sync(await_marked(attempt) if self._stalls.marks_calls else attempt())
        except UNREACHABLE as error:
            # Either try may be the one that removes it.
            run_sync(driver.wait.run(attempt, first_failure=Failure(time.monotonic(), error)))
            return True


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
    raise DataError(f"token must be bytes, a str or a number, not {type(token).__name__}; nothing was done")
