"""Runs an operation of `Entries` for a framework backend, by the rules of `stalls.py`."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, Literal

from .._core import NoLiveNodeError
from .._drivers.driver import Driver
from .._drivers.sync_driver import SyncDriver
from .._operations.false_misses import READS_MAX, confirm_misses
from .._operations.generations import Purpose, find_path
from .._transactions.view import MISS
from .retries import SETS, Kind, expires_at_once, kind_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection

    from .._entries import Entries
    from .stalls import Failure, Wait


class WaitingReads(Driver):
    """A driver whose reads do not take a silent server for a miss. `wait.driver` makes the reads themselves."""

    wait: Wait

    async def get(self, key: str, quorum: Literal["one"] | None = None, copy: bool | None = True) -> tuple[Any, int]:
        """Read a key, and raise in an outage instead of reporting a miss.

        After a false miss of a namespace's generation key, a write would create a new one, and so clear the namespace.
        """
        failed_reads = self.wait.stalls.failed_reads
        entry = await self.wait.driver.get(key, quorum, copy)

        if entry[1] == MISS and self.wait.stalls.is_miss_in_doubt(self.cache, failed_reads):
            found = await self.wait.run(lambda: confirm_misses(self, [key], self.wait.driver.get_many))
            entry = found.get(key, entry)
        return entry

    async def get_many(
        self, keys: Collection[str], on_error: str = "skip", quorum: Literal["one"] | None = None
    ) -> dict[str, tuple[Any, int]]:
        wait = self.wait
        failed_reads = wait.stalls.failed_reads
        found = await wait.driver.get_many(keys, on_error, quorum)
        wait.stalls.note_reads(self.cache, (), found)
        if len(found) == len(keys) or not self._is_in_doubt(failed_reads):
            return found

        read = functools.partial(wait.driver.get_many, on_error=on_error, quorum=quorum)
        missed = [key for key in keys if key not in found]
        return found | await wait.recheck(missed, functools.partial(confirm_misses, self, read=read))

    async def ttl(self, key: str) -> float | None:
        for _ in range(READS_MAX):
            failed_reads = self.wait.stalls.failed_reads
            ttl = await self.wait.driver.ttl(key)
            if ttl != MISS or not await self._was_false_miss(key, failed_reads):
                return ttl
        raise NoLiveNodeError("the cache server did not answer, so the key's TTL is unknown; try again")

    async def touch(self, key: str, ttl: float) -> bool:
        failed_reads = self.wait.stalls.failed_reads
        if await self.wait.driver.touch(key, ttl):
            return True

        if await self._was_false_miss(key, failed_reads):
            raise NoLiveNodeError("the cache server did not answer, so the key may have its old TTL; try again")
        return False

    async def confirm(self, keys: list[str]) -> dict[str, Any]:
        """`confirm_misses` for the caller's keys, without their namespace's prefix."""
        prefix = (await find_path(self, self.wait.names, Purpose.READ)).prefix
        found = await confirm_misses(self, [prefix + key for key in keys], self.wait.driver.get_many)
        return {key.removeprefix(prefix): entry for key, entry in found.items()}

    async def _was_false_miss(self, key: str, failed_reads_before: int) -> bool:
        return self._is_in_doubt(failed_reads_before) and bool(await self.wait.recheck([key], self.confirm))

    def _is_in_doubt(self, failed_reads_before: int) -> bool:
        # In a namespace, `ttl` and `touch` are called to extend a generation key before a write. That write must be
        # sent even if they fail, so their misses are not confirmed.
        return not self.wait.names and self.wait.stalls.is_miss_in_doubt(self.cache, failed_reads_before)


class WaitingDriver(WaitingReads, SyncDriver):
    """`WaitingReads` for a thread."""

    def __init__(self, wait: Wait) -> None:
        self.cache = wait.driver.cache
        self.wait = wait


async def run_waiting(
    driver: WaitingReads,
    operation: Callable[..., Awaitable[Any]],
    entries: Entries,
    args: tuple[Any, ...],
    first_failure: Failure | None = None,
) -> Any:
    """Run an operation until its server answers. Raises its last error when the time is up."""
    wait = driver.wait
    kind = kind_of(operation)
    if kind is Kind.READ or kind is Kind.ONCE:
        attempt = functools.partial(operation, entries, *args)
        return await wait.run(attempt, is_repeatable=kind is not Kind.ONCE, first_failure=first_failure)

    if kind in SETS and not expires_at_once(args):
        skipped = await wait.sets_to_skip(args[:1] if kind is Kind.SET else args[0], driver.confirm)
        if skipped and kind is Kind.SET:
            return False
        if skipped:
            rest = {key: value for key, value in args[0].items() if key not in skipped}
            rejected = await wait.write(operation, entries, (rest, args[-1]))
            return rejected + [key for key in args[0] if key in skipped]

    return await wait.write(operation, entries, args, first_failure)
