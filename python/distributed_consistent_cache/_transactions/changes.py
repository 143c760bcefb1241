"""What a transaction has changed in one cache, and the steps that apply those changes when it ends.

An invalidation is made at once and repeated at the end, because other callers refill from the old rows until the
commit. A put is deferred: until the commit only its own transaction sees it.
"""

from __future__ import annotations

import dataclasses
import functools
from typing import TYPE_CHECKING, Any, TypeAlias

from .._core import ClosedError
from .._threads import log_raised

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from .._compute.driver import Driver

Step: TypeAlias = "Callable[[Driver], Awaitable[object]]"


@dataclasses.dataclass(slots=True)
class Put:
    """A deferred put. All transactions that were open at the call share it, and the last to end publishes it."""

    key: str
    load: Callable[[], Any]
    """Returns a copy of the value."""
    ttl: float | None
    timestamp: int
    has_own_timestamp: bool
    open_transactions: int
    is_discarded: bool = False


class Changes:
    """The changes of one transaction to one cache."""

    def __init__(self) -> None:
        # The last change of each key. None is a remove.
        self.keys: dict[str, Put | None] = {}
        self.puts: list[Put] = []
        # Prefixes of keys that this transaction has cleared, and of namespaces that were cleared since it began.
        self.cleared: tuple[str, ...] = ()
        self.outdated: tuple[str, ...] = ()
        # Keys whose last change was a compare-and-swap, which acts on the cache at once.
        self.swapped: set[str] = set()
        # Other invalidations by name, each with whether it is needed only if the transaction has written.
        self.repeats: dict[object, tuple[Step, bool]] = {}

    def change(self, key: str, put: Put | None) -> None:
        """Record a put, or a remove."""
        self.keys[key] = put
        self.swapped.discard(key)
        if put is not None:
            self.puts.append(put)

    def clear(self, prefix: str) -> None:
        """Record that all keys with this prefix were invalidated."""
        self.cleared = tuple({*self.cleared, prefix})
        self.swapped = {key for key in self.swapped if not key.startswith(prefix)}
        self.keys.update({key: None for key in self.keys if key.startswith(prefix)})

    def hides(self, key: str) -> bool:
        """Return whether the transaction has invalidated a key. A value in the cache is then another caller's."""
        return (key in self.keys or key.startswith(self.cleared)) and key not in self.swapped

    def discard_puts(self, since: int) -> None:
        """Turn the puts from this position on into removes."""
        for put in self.puts[since:]:
            put.is_discarded = True
            if self.keys[put.key] is put:
                self.keys[put.key] = None

    def steps(self, *, is_committed: bool, has_written: bool) -> list[Step]:
        """Return the steps for the end of the transaction.

        Invalidations are repeated after a rollback too: a commit that raised an error may still have happened.
        """
        steps: list[Step] = []
        removed = []
        for key, put in self.keys.items():
            if put is not None:
                put.open_transactions -= 1
                put.is_discarded |= not is_committed
            if put is None or put.is_discarded or (put.open_transactions and has_written):
                removed.append(key)
            elif not put.open_transactions:
                steps.append(functools.partial(_publish, put, has_written))
        if removed:
            steps.insert(0, lambda driver: driver.remove_many(removed))
        return steps + [step for step, only_if_written in self.repeats.values() if has_written or not only_if_written]


async def _publish(put: Put, has_written: bool, driver: Driver) -> None:
    """Store a deferred value, unless its key has changed since the transaction began."""
    # Without a database write, the put is a fill, and a newer value is as good.
    is_done = not has_written
    try:
        value = put.load()
        if await driver.put(put.key, value, put.timestamp, put.ttl) and has_written:
            # The second write has a timestamp after the commit, so it beats fills from older snapshots.
            is_done = put.has_own_timestamp or await driver.compare_and_put(
                put.key, value, put.timestamp, put.ttl, None
            )
    except BaseException:
        is_done = False
        raise
    finally:
        if not is_done:
            await driver.remove(put.key, None)


async def replay(driver: Driver, steps: list[Step]) -> None:
    """Run the steps of an ended transaction. Errors are logged: the caller must not take its commit for failed."""
    for step in steps:
        try:
            await step(driver)
        except ClosedError:
            return
        except Exception:  # noqa: BLE001 - logged
            log_raised("a transaction has ended, but one of its cache writes failed; an old value may remain")
