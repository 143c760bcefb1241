"""The interface through which `get_or_compute.py` and `cas.py` reach a cache and wait.

Their logic is written once, as coroutines over this protocol. `sync_driver.py` implements it by blocking the calling
thread, `async_driver.py` by suspending the calling task.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from .._core import Cache
    from .singleflight import Waiter

# The tags of a value, each with the timestamp that its entry had before the value was computed.
TagStamps: TypeAlias = "list[tuple[str, int]]"


class Driver(Protocol):
    """The cache operations and ways of waiting that differ between threads and tasks."""

    cache: Cache[Any]

    async def get(self, key: str, quorum: Literal["one"] | None = None) -> tuple[Any, int]:
        """See `Cache.get`."""

    async def ttl(self, key: str) -> float | None:
        """See `Cache.ttl`."""

    async def put(self, key: str, value: Any, timestamp: int, ttl: float | None) -> bool:
        """See `Cache.put`."""

    async def put_tagged(self, key: str, value: Any, timestamp: int, ttl: float | None, tags: TagStamps) -> bool:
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
        """Call a factory and return its value."""

    def new_waiter(self) -> Waiter:
        """Return a waiter for the calling thread or task."""

    async def sleep(self, waiter: Waiter, timeout: float | None) -> bool:
        """Sleep until the waiter is woken. Returns False on timeout."""

    async def pause(self, seconds: float) -> None:
        """Sleep for a fixed time."""

    def spawn(self, run: Callable[[], Coroutine[Any, Any, None]], on_done: Callable[[], None]) -> None:
        """Start `run` in the background and call `on_done` when it ends. Raises RuntimeError if it cannot start."""
