"""Finds the keys that match a glob pattern, for the backend's `keys`, `iter_keys` and `delete_pattern`."""

from __future__ import annotations

import contextlib
from itertools import islice
from typing import TYPE_CHECKING, Final

from ..._backends.stalls import Stalls, Wait
from ..._base import misses
from ..._core import CacheError, _CacheInfo, _ScanOps, _StallOps
from ..._drivers.sync_driver import SyncDriver, run_sync
from ..._transactions.state import open_for, repeat_at_end
from ..._transactions.view import deferred_keys
from ._patterns import compile_pattern, server_pattern

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from ..._backends.shared import Shared
    from ..._drivers.driver import Driver

# How many matching keys are read or deleted in one round trip.
_BATCH_KEYS: Final = 500


def scan(
    shared: Shared, stalls: Stalls, pattern: str, *, is_strict: bool, with_fills: bool = False
) -> Iterator[list[str]]:
    """Yield batches of the full keys that match. If the cache fails, it raises if `is_strict`, or ends early.

    with_fills: also keys that have no value yet, but are being computed.
    """
    matches = compile_pattern(pattern).fullmatch
    try:
        cache = shared.cache()
        # A deferred put is not in the cache yet.
        deferred = deferred_keys(cache)
        yield from _batches(filter(matches, deferred))
        if with_fills:
            # List running computations before the scan. One that has ended by now has stored its value, which the scan
            # finds.
            yield from _batches(filter(matches, _ScanOps.being_filled_on_nodes(cache)))

        is_on_servers = _CacheInfo.is_on_servers(cache)
        candidates = _matching(shared, stalls, pattern) if is_on_servers else _ScanOps.unfiltered(cache, "")
        for batch in _batches(key for key in candidates if matches(key) and key not in deferred):
            if live := _live(shared, stalls, batch, with_fills=with_fills) if is_on_servers else batch:
                yield live
    except CacheError as error:
        shared.record_failure(error)
        if is_strict:
            raise


def _matching(shared: Shared, stalls: Stalls, pattern: str) -> Iterator[str]:
    """Scan the servers, and wait out a stall."""
    cache = shared.cache()
    keys = _ScanOps.matching(cache, server_pattern(pattern))
    wait = None

    while True:
        try:
            for key in keys:
                wait = None
                yield key
        except CacheError:
            wait = wait or Wait(SyncDriver(cache), stalls)
            if not run_sync(wait.pause()):
                raise
        else:
            return


def _live(shared: Shared, stalls: Stalls, keys: list[str], *, with_fills: bool) -> list[str]:
    """Return the keys that may have a value: all of them if a server has not answered."""
    cache = shared.cache()
    failed_reads = _StallOps.failed_reads(cache)
    live = _ScanOps.live(cache, keys)
    if with_fills and len(live) < len(keys):
        live += _ScanOps.being_filled(cache, list(set(keys).difference(live)))
    return keys if stalls.is_miss_in_doubt(cache, failed_reads) else live


def _batches(keys: Iterator[str]) -> Iterator[list[str]]:
    while batch := list(islice(keys, _BATCH_KEYS)):
        yield batch


def delete_matching(
    shared: Shared, stalls: Stalls, pattern: str, delete: Callable[[list[str]], int], *, is_strict: bool
) -> int:
    """Delete the keys that match, and return their number.

    The scan is repeated when a tracked transaction commits: until then, other workers store values from the old rows.
    """

    def batches() -> Iterator[list[str]]:
        return scan(shared, stalls, pattern, is_strict=is_strict, with_fills=True)

    def delete_outdated(keys: list[str]) -> int:
        outdated = [key for key in keys if not any(changes.is_final(key) for changes in all_changes)]
        return delete(outdated) if outdated else 0

    async def delete_again(driver: Driver) -> None:
        await driver.in_thread(lambda: sum(map(delete_outdated, batches())))

    # If the cache cannot be opened, `scan` below meets the same error, and reports it.
    with contextlib.suppress(CacheError):
        cache = shared.cache()
        misses.forget_misses(cache, (), filter(compile_pattern(pattern).fullmatch, misses.lost_keys(cache)))
        all_changes = [transaction.changes_of(cache) for transaction in open_for(cache)]
        repeat_at_end(cache, (delete_matching, pattern), delete_again, only_if_written=True)

    return sum(map(delete, batches()))
