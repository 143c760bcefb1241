"""The blocking reads and writes of the cachelib and dogpile backends, by the rules of `stalls.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from .._base import misses
from .._core import CacheError, SerializationError
from .._drivers.sync_driver import SyncDriver, run_sync
from .._entries import Entries
from .._operations.false_misses import UNREACHABLE
from . import flask_sessions as sessions
from .full_server import did_not_fit
from .near_reads import read_near
from .retries import may_be_lost
from .stalls import Wait
from .waiting import WaitingDriver, run_waiting
from .web_request import changes_data

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection

    from .shared import Shared

_MISS: Final = (None, -1)
# When a new value does not fit, the old one must not stay.
_REMOVES: Final[dict[object, Callable[..., Awaitable[Any]]]] = {
    Entries.set: Entries.remove,
    Entries.set_many: Entries.remove_many,
}


class StoredValues:
    """The values of a cache, or of one namespace.

    raises: a failed call raises instead of falling back. page_prefixes: how the framework's own keys for pages begin.
    waits: see `Shared.add_backend`. Without it, no call raises. raises_in_requests: if no server answers, the calls of
    sessions raise, and so do the writes of a request that changes data.
    """

    def __init__(
        self,
        shared: Shared,
        namespace: str | None = None,
        *,
        waits: bool = True,
        guards_sets: bool = False,
        raises: bool = False,
        raises_in_requests: bool = True,
        page_prefixes: tuple[str, ...] = (),
    ) -> None:
        self._shared = shared
        self._stalls = shared.add_backend(waits=waits)
        # The open cache, or its namespace.
        self._scope: Any = None
        self._names = (namespace,) if namespace else ()
        self._guards_sets = guards_sets
        self._raises = raises
        self._raises_in_requests = raises_in_requests and waits and shared.is_multiprocess
        self._page_prefixes = page_prefixes

    def get(self, key: str) -> Any:
        """Return a key's value, or None."""
        failed_reads = self._stalls.failed_reads
        try:
            entry = self._open_scope().get(key)
        except CacheError as error:
            self._shared.record_failure(error)
            entry = _MISS

        if entry[1] < 0:
            entry = self._end_read([key], {}, failed_reads).get(key, _MISS)
        else:
            self._note_hit(key)
        if entry[1] >= 0:
            sessions.note_found(key, entry[1])
        return entry[0]

    def get_many(self, keys: Collection[str]) -> list[Any]:
        """Return each key's value, or None."""
        failed_reads = self._stalls.failed_reads
        found: dict[str, tuple[Any, int]] = {}
        try:
            scope = self._open_scope()
            if unread := read_near(scope, keys, found):
                found |= scope.get_many(unread, on_error="skip")
        except CacheError as error:
            self._shared.record_failure(error)

        if len(found) < len(keys):
            found = self._end_read(keys, found, failed_reads)
            return [found.get(key, _MISS)[0] for key in keys]

        values = []
        for key in keys:
            self._note_hit(key)
            values.append(found[key][0])
        return values

    def has(self, key: str) -> bool:
        """Return whether a key has a value."""
        failed_reads = self._stalls.failed_reads
        try:
            is_present = key in self._open_scope()
        except CacheError as error:
            self._shared.record_failure(error)
            is_present = False
        return key in self._end_read([key], {key: None} if is_present else {}, failed_reads)

    def _open_scope(self) -> Any:
        """Return the cache, or its namespace. Raises as `Shared.cache` does."""
        if self._scope is None:
            cache = self._shared.cache()
            self._scope = cache.namespace(*self._names) if self._names else cache
        return self._scope

    def _note_hit(self, key: str) -> None:
        """`note_reads` for one key that was found."""
        cache = self._shared.open_cache
        if self._stalls.has_false_misses:
            self._stalls.note_reads(cache, self._names, (key,))
        if self._guards_sets and cache is not None:
            misses.forget_miss(cache, key, self._names)

    def _end_read(self, keys: Collection[str], found: dict[str, Any], failed_reads: int) -> dict[str, Any]:
        """Confirm a read's misses if they may be false. Record which keys were found, and return their entries."""
        cache = self._shared.open_cache
        # If the cache could not be opened, only a call that may raise is rechecked. `_recheck` then meets that error.
        if len(found) < len(keys) and (
            (self._raises or sessions.is_session_call())
            if cache is None
            else self._stalls.is_miss_in_doubt(cache, failed_reads)
        ):
            found = found | self._recheck([key for key in keys if key not in found])

        self.note_reads(keys, found)
        return found

    def _recheck(self, keys: list[str]) -> dict[str, Any]:
        is_page = all(map(self._is_page, keys))
        is_session = sessions.is_session_call()
        try:
            driver = self._driver(is_page=is_page, raises=is_session or (self._raises and not is_page))
            return run_sync(driver.wait.recheck(keys, driver.confirm))
        except CacheError as error:
            self._shared.record_failure(error)
            sessions.note_failed_read()
            if (self._raises and not is_page) or (is_session and self._raises_in_requests):
                raise
            return {}

    def note_reads(self, keys: Collection[str], found: Collection[str]) -> None:
        """Record which of these keys the caller has found."""
        cache = self._shared.open_cache
        self._stalls.note_reads(cache, self._names, found)
        if self._guards_sets and cache is not None:
            misses.note_reads(cache, self._names, keys, found)

    def write(self, operation: Callable[..., Awaitable[Any]], *args: Any, fallback: Any = None) -> Any:
        """Run a method of `Entries`. Returns `fallback` if the cache fails."""
        is_page = operation is Entries.set and self._is_page(args[0])
        is_strict = self._raises and not is_page
        needs_answer = not is_page and self._needs_answer(operation)
        save = sessions.conditional_save(args[0]) if operation is Entries.set else None
        try:
            driver = self._driver(is_page=is_page, raises=is_strict or needs_answer)
            entries = Entries(driver, self._names, self._guards_sets)
            return run_sync(run_waiting(driver, save or operation, entries, args))
        except CacheError as error:
            if isinstance(error, SerializationError) and operation in {Entries.add, *_REMOVES}:
                # A value that cannot be pickled is the caller's mistake.
                raise error.__cause__ or error  # noqa: B904 - it keeps its own cause

            self._shared.record_failure(error)
            # Deleting the old value of a session would end it.
            keeps_old_session = did_not_fit(error) and sessions.is_session_call()
            if did_not_fit(error) and operation in _REMOVES and not keeps_old_session:
                self.write(_REMOVES[operation], args[0])
            if is_strict or (needs_answer and (keeps_old_session or isinstance(error, UNREACHABLE))):
                raise
            return fallback

    def _needs_answer(self, operation: Callable[..., Awaitable[Any]]) -> bool:
        if not self._raises_in_requests:
            return False
        return sessions.is_session_call() or (may_be_lost(operation) and changes_data())

    def _is_page(self, key: object) -> bool:
        return isinstance(key, str) and key.startswith(self._page_prefixes)

    def _driver(self, *, is_page: bool, raises: bool) -> WaitingDriver:
        is_session = self._stalls.waits and sessions.is_session_call()
        plain = SyncDriver(self._shared.cache())
        wait = Wait(plain, self._stalls, is_page=is_page, is_session=is_session, raises=raises, names=self._names)
        return WaitingDriver(wait)
