"""Scans the whole cache for the backend's `keys`, `iter_keys` and `delete_pattern`."""

from __future__ import annotations

import contextlib
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, TypeAlias

from ..._core import CacheError
from ..._transactions.state import open_for, repeat_at_end
from ..._transactions.view import deferred_keys

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from ..._compute.driver import Driver
    from .._shared import Shared

# Tests a full key.
Matcher: TypeAlias = "Callable[[str], object]"

# How many matching keys are read or deleted in one round trip.
_BATCH_KEYS: Final = 500


def scan(shared: Shared, matches: Matcher, *, is_strict: bool) -> Iterator[list[str]]:
    """Yield batches of the full keys that match. If the cache fails, it raises if `is_strict`, or ends early."""
    try:
        cache = shared.cache()
        # A deferred put is not in the cache yet.
        deferred = deferred_keys(cache)
        all_keys = chain(deferred, (key for key in cache if key not in deferred)) if deferred else cache

        keys = filter(matches, all_keys)
        while batch := list(islice(keys, _BATCH_KEYS)):
            yield batch
    except CacheError as error:
        shared.record_failure(error)
        if is_strict:
            raise


def delete_matching(shared: Shared, matches: Matcher, delete: Callable[[list[str]], int], *, is_strict: bool) -> int:
    """Delete the keys that match, and return their number.

    The scan is repeated when a tracked transaction commits: until then, other workers store values from the old rows.
    """

    def is_outdated(key: str) -> bool:
        return bool(matches(key)) and not any(changes.is_final(key) for changes in all_changes)

    async def delete_again(driver: Driver) -> None:
        await driver.in_thread(lambda: sum(map(delete, scan(shared, is_outdated, is_strict=is_strict))))

    # The scan reports a cache that cannot be opened.
    with contextlib.suppress(CacheError):
        cache = shared.cache()
        all_changes = [transaction.changes_of(cache) for transaction in open_for(cache)]
        repeat_at_end(cache, matches, delete_again, only_if_written=True)

    return sum(map(delete, scan(shared, matches, is_strict=is_strict)))
