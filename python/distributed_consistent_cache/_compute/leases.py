"""The fills that a waiting call has begun, until it knows which keys it computes. Used by waiting.py."""

from __future__ import annotations

from typing import TYPE_CHECKING, Self

from .._core import _CacheInfo
from .._transactions.view import MISS
from .fills import abandon, begin_fills, end_fills

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

    from .._core import _Fill
    from .._drivers.driver import Driver
    from .policy import Policy


class Leases:
    """Open fills by key. Leaving the `async with` block ends them."""

    def __init__(self, driver: Driver, policy: Policy) -> None:
        self._driver = driver
        self._policy = policy
        self.fills: dict[str, _Fill] = {}
        # By key: the fill that only holds the lease of its refresh.
        self.refreshes: dict[str, _Fill] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # A task whose event loop is gone is being finalized, and cannot await.
        if kind is GeneratorExit:
            abandon(self._take_all())
        else:
            await self.end()

    async def begin(self, keys: list[str], lease_seconds: float | None = None) -> None:
        """Guard these keys. lease_seconds: see `begin_fills`."""
        if self._policy.path.is_writable:
            self.fills.update(zip(keys, await begin_fills(self._driver, keys, lease_seconds), strict=True))

    async def begin_refreshes(self, lease_keys: Mapping[str, str]) -> None:
        """Take the lease of another key for each key, and guard those for which it is granted. See pending_key.py."""
        if _CacheInfo.is_on_servers(self._driver.cache):
            leases = await begin_fills(self._driver, list(lease_keys.values()), self._policy.background_seconds)
            self.refreshes.update(zip(lease_keys, leases, strict=True))

        # In this order: the previous holder stores its value before it releases the lease.
        await self.begin([key for key in lease_keys if self.is_granted(key)], 0.0)

    async def end(self, keep: Container[str] = ()) -> None:
        """End all fills except those to `keep`."""
        await end_fills(self._driver, self._take_all(keep))

    def _take_all(self, keep: Container[str] = ()) -> list[_Fill]:
        return [table.pop(key) for table in (self.fills, self.refreshes) for key in list(table) if key not in keep]

    def take(self, keys: list[str]) -> list[_Fill]:
        """Hand over the fills of keys that are about to be computed. They have none in an unwritable namespace."""
        return [self.fills.pop(key) for key in keys] if all(key in self.fills for key in keys) else []

    def take_refreshes(self) -> list[_Fill]:
        """Hand over the leases of the refreshes, to end them in the round trip that stores the values."""
        return [self.refreshes.pop(key) for key in list(self.refreshes)]

    def is_granted(self, key: str) -> bool:
        """Return whether no other process is computing the key."""
        fill = self.fills.get(key) or self.refreshes.get(key)
        return fill is None or fill.is_granted

    def remaining(self, key: str) -> float | None:
        """Return what `Cache.ttl` said of the key when its fill began."""
        return self.fills[key].remaining if key in self.fills else MISS
