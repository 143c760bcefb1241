"""The blocking reads and writes of the cachelib and dogpile backends, by the rules of `_stalls.py`."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, Final, Literal

from .._base import misses
from .._core import CacheError
from .._drivers.sync_driver import SyncDriver, run_sync
from .._operations.generations import Purpose, find_path
from .._operations.guarded_sets import GuardedCalls
from ._misses import confirm_misses
from ._stalls import Wait

if TYPE_CHECKING:
    from collections.abc import Collection

    from ._shared import Shared

_MISS: Final = (None, -1)
_GUARDED: Final = {"put": "set", "put_many": "set_many", "add": "add", "remove": "delete", "remove_many": "delete_many"}


class _WaitingDriver(SyncDriver):
    """Its `get` waits out a stall. A write that cannot read its namespace's generation may clear the namespace."""

    def __init__(self, wait: Wait, names: misses.Names) -> None:
        super().__init__(wait.driver.cache)
        self.wait = wait
        self._names = names

    async def get(self, key: str, quorum: Literal["one"] | None = None, copy: bool | None = True) -> tuple[Any, int]:
        stalls = self.wait.stalls
        failed_reads = stalls.failed_reads
        entry = await super().get(key, quorum, copy)

        if entry[1] < 0 and stalls.is_miss_in_doubt(self.cache, failed_reads):
            found = await self.wait.run(lambda: confirm_misses(self, [key], self.get_many))
            entry = found.get(key, entry)
        return entry

    async def confirm(self, keys: list[str]) -> dict[str, Any]:
        """`confirm_misses` for keys of the namespace."""
        prefix = (await find_path(self, self._names, Purpose.READ)).prefix
        found = await confirm_misses(self, [prefix + key for key in keys], self.get_many)
        return {key.removeprefix(prefix): entry for key, entry in found.items()}


class StoredValues:
    """The values of a cache, or of one namespace.

    raises: a failed call raises instead of falling back. page_prefixes: how the framework's own keys for pages begin.
    waits: see `Shared.add_backend`.
    """

    def __init__(
        self,
        shared: Shared,
        namespace: str | None = None,
        *,
        waits: bool = True,
        guards_sets: bool = False,
        raises: bool = False,
        page_prefixes: tuple[str, ...] = (),
    ) -> None:
        self._shared = shared
        self._stalls = shared.add_backend(waits=waits)
        self._namespace = namespace
        self._names = (namespace,) if namespace else ()
        self._guards_sets = guards_sets
        self._raises = raises
        self._page_prefixes = page_prefixes

    def get(self, key: str) -> Any:
        """Return a key's value, or None."""
        failed_reads = self._stalls.failed_reads
        entry = self._shared.call("get", key, namespace=self._namespace, fallback=_MISS)
        if entry[1] < 0 or misses.has_misses():
            entry = self._end_read([key], {key: entry} if entry[1] >= 0 else {}, failed_reads).get(key, _MISS)
        return entry[0]

    def get_many(self, keys: Collection[str]) -> list[Any]:
        """Return each key's value, or None."""
        failed_reads = self._stalls.failed_reads
        found = self._shared.call("get_many", keys, on_error="skip", namespace=self._namespace, fallback={})
        found = self._end_read(keys, found, failed_reads)
        return [found.get(key, _MISS)[0] for key in keys]

    def has(self, key: str) -> bool:
        """Return whether a key has a value."""
        failed_reads = self._stalls.failed_reads
        is_present = self._shared.call("__contains__", key, namespace=self._namespace)
        return key in self._end_read([key], {key: None} if is_present else {}, failed_reads)

    def _end_read(self, keys: Collection[str], found: dict[str, Any], failed_reads: int) -> dict[str, Any]:
        """Check the misses of a read if they may be false, and record its result."""
        cache = self._shared.open_cache
        if len(found) < len(keys) and (
            self._raises if cache is None else self._stalls.is_miss_in_doubt(cache, failed_reads)
        ):
            found = found | self._recheck([key for key in keys if key not in found])

        self.note_reads(keys, found)
        return found

    def _recheck(self, keys: list[str]) -> dict[str, Any]:
        is_page = all(map(self._is_page, keys))
        try:
            driver = self._driver(is_page=is_page)
            return run_sync(driver.wait.recheck(keys, driver.confirm))
        except CacheError as error:
            self._shared.record_failure(error)
            if self._raises and not is_page:
                raise
            return {}

    def note_reads(self, keys: Collection[str], found: Collection[str]) -> None:
        """Record which of these keys the caller has found."""
        cache = self._shared.open_cache
        self._stalls.note_reads(cache, self._names, found)
        if self._guards_sets and cache is not None:
            misses.note_reads(cache, self._names, keys, found)

    def write(self, operation: str, *args: Any, fallback: Any = None, **kwargs: Any) -> Any:
        """Call this method of the cache, or its guarded form. Returns `fallback` if the cache fails."""
        is_page = operation == "put" and self._is_page(args[0])
        try:
            return run_sync(self._write(self._driver(is_page=is_page), operation, args, kwargs))
        except CacheError as error:
            if remove := self._shared.handle_error(operation, error):
                self.write(remove, args[0])
            if self._raises and not is_page:
                raise
            return fallback

    async def _write(
        self, driver: _WaitingDriver, operation: str, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        wait = driver.wait

        async def attempt() -> Any:
            if self._guards_sets and operation in _GUARDED:
                return await getattr(GuardedCalls(driver, self._names), _GUARDED[operation])(*args, **kwargs)
            if self._namespace is None:
                return getattr(driver.cache, operation)(*args, **kwargs)

            if operation in _GUARDED and self._stalls.waits:
                # The namespace's own read of its generation does not wait. The write reports any error.
                with contextlib.suppress(CacheError):
                    await find_path(driver, self._names, Purpose.READ)
            return getattr(driver.cache.namespace(self._namespace), operation)(*args, **kwargs)

        if operation in {"add", "incr"}:
            return await wait.run(attempt, is_repeatable=False)
        if operation == "put" and await wait.sets_to_skip(args[:1], driver.confirm):
            return False
        if operation == "put_many" and (skipped := await wait.sets_to_skip(args[0], driver.confirm)):
            args = ({key: value for key, value in args[0].items() if key not in skipped},)
            return [*skipped, *await wait.write(attempt, None)]
        return await wait.write(attempt, args[0] if args and not self._names else None)

    def _is_page(self, key: object) -> bool:
        return isinstance(key, str) and key.startswith(self._page_prefixes)

    def _driver(self, *, is_page: bool) -> _WaitingDriver:
        outage_seconds = 0.0 if self._raises and not is_page else None
        plain = SyncDriver(self._shared.cache())
        wait = Wait(plain, self._stalls, is_page=is_page, outage_seconds=outage_seconds, names=self._names)
        return _WaitingDriver(wait, self._names)
