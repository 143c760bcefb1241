"""The methods of `AsyncCache` for monitoring, faults and snapshots. Each runs in a thread."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from .base import _AsyncCacheBase, in_thread

if TYPE_CHECKING:
    from datetime import timedelta

    from .._core import (
        Explanation,
        Gauges,
        RestoreReport,
        SaveReport,
        Stats,
        SyncReport,
        _Int,
        _Path,
    )

_Value = TypeVar("_Value")


class _AdminMethods(_AsyncCacheBase[_Value]):
    async def owners(self, key: str) -> list[int]:
        """See `Cache.owners`."""
        return await in_thread(self.cache.owners, key)

    async def fail_node(self, node: _Int, lose_memory: bool = True) -> None:
        """See `Cache.fail_node`."""
        await in_thread(self.cache.fail_node, node, lose_memory)

    async def recover_node(self, node: _Int) -> None:
        """See `Cache.recover_node`."""
        await in_thread(self.cache.recover_node, node)

    async def sync(self) -> SyncReport:
        """See `Cache.sync`."""
        return await in_thread(self.cache.sync)

    async def wait_for_invalidations(self, timeout: float | timedelta | None = None) -> bool:
        """See `Cache.wait_for_invalidations`."""
        return await in_thread(self.cache.wait_for_invalidations, timeout)

    async def gauges(self) -> Gauges:
        """See `Cache.gauges`."""
        return await in_thread(self.cache.gauges)

    async def stats(self) -> Stats:
        """See `Cache.stats`."""
        return await in_thread(self.cache.stats)

    async def explain(self, key: str) -> Explanation:
        """See `Cache.explain`."""
        return await in_thread(self.cache.explain, key)

    async def save(self, path: _Path) -> SaveReport:
        """See `Cache.save`."""
        return await in_thread(self.cache.save, path)

    async def restore(self, path: _Path) -> RestoreReport:
        """See `Cache.restore`."""
        return await in_thread(self.cache.restore, path)
