"""The interface through which `get_or_compute.py` and `cas.py` reach a cache and wait.

Their logic is written once, as coroutines over this protocol. `sync_driver.py` implements it by blocking the calling
thread, `async_driver.py` by suspending the calling task.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from .._core import Cache
    from .singleflight import Seat

# The tags of a value, and the timestamps that their entries had before it was computed.
Stamps: TypeAlias = "list[tuple[str, int]]"


class Face(Protocol):
    """A cache, as threads or tasks use it."""

    cache: Cache[Any]

    async def get(self, key: str, quorum: Literal["one"] | None = None) -> tuple[Any, int]:
        """See `Cache.get`."""

    async def ttl(self, key: str) -> float | None:
        """See `Cache.ttl`."""

    async def put(self, key: str, value: Any, timestamp: int, ttl: float | None) -> bool:
        """See `Cache.put`."""

    async def put_tagged(self, key: str, value: Any, timestamp: int, ttl: float | None, tags: Stamps) -> bool:
        """See `Cache._put_tagged`."""

    async def compare_and_put(self, key: str, value: Any, expected: int, ttl: Any, quorum: Any) -> bool:
        """See `Cache.compare_and_put`."""

    async def compare_and_remove(self, key: str, expected: int, quorum: Any) -> bool:
        """See `Cache.compare_and_remove`."""

    async def contains(self, key: str) -> bool:
        """See `Cache.__contains__`."""

    async def lease_fill(self, key: str, holder: int, ms: int) -> tuple[bool, float | None]:
        """See `Cache._lease_fill`."""

    async def call(self, factory: Callable[[], Any]) -> Any:
        """Compute a value."""

    def seat(self) -> Seat:
        """Return a seat for who calls."""

    async def sleep(self, seat: Seat, timeout: float | None) -> bool:
        """Sleep until the seat is woken; False if that takes longer."""

    async def pause(self, seconds: float) -> None:
        """Let some time pass."""

    def beside(self, run: Callable[[], Coroutine[Any, Any, None]], ended: Callable[[], None]) -> None:
        """Begin this, while the caller goes on, and say when it has ended. Raises RuntimeError if that cannot be."""
