"""The interface through which the modules of this package reach a cache and wait.

Their logic is written once, as coroutines over this protocol. `sync_driver.py` implements it by blocking the calling
thread, `async_driver.py` by suspending the calling task.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from .._core import Cache, _Fill
    from .singleflight import Waiter

_Result = TypeVar("_Result")

# The tags of a value, each with the timestamp that its entry had before the value was computed.
TagStamps: TypeAlias = "list[tuple[str, int]]"


class Driver(Protocol):
    """The cache operations and ways of waiting that differ between threads and tasks."""

    cache: Cache[Any]

    async def get(self, key: str, quorum: Literal["one"] | None = None, copy: bool | None = True) -> tuple[Any, int]:
        """See `Cache.get`."""

    async def ttl(self, key: str) -> float | None:
        """See `Cache.ttl`."""

    async def get_many(self, keys: list[str]) -> dict[str, tuple[Any, int]]:
        """See `Cache.get_many`. Unreadable values are skipped."""

    async def put(self, key: str, value: Any, timestamp: int | None, ttl: float | None) -> bool:
        """See `Cache.put`."""

    async def remove(self, key: str, timestamp: int | None) -> bool:
        """See `Cache.remove`."""

    async def remove_many(self, keys: list[str]) -> int:
        """See `Cache.remove_many`."""

    async def touch(self, key: str, ttl: float) -> bool:
        """See `Cache.touch`."""

    async def compare_and_put(self, key: str, value: Any, expected: int, ttl: Any, quorum: Any) -> bool:
        """See `Cache.compare_and_put`."""

    async def compare_and_remove(self, key: str, expected: int, quorum: Any) -> bool:
        """See `Cache.compare_and_remove`."""

    async def contains(self, key: str) -> bool:
        """See `Cache.__contains__`."""

    async def begin_fills(self, keys: list[str]) -> list[_Fill]:
        """See `Cache._begin_fills`."""

    async def end_fills(self, fills: list[_Fill]) -> list[bool | Exception]:
        """See `Cache._end_fills`."""

    async def on_server(self, method: Callable[..., Any], *args: Any) -> Any:
        """Call a native method that a server decides in one round trip: see single_trip.py."""

    async def in_thread(self, call: Callable[[], int]) -> int:
        """Make a slow call without blocking an event loop."""

    async def call(self, factory: Callable[[], Any]) -> Any:
        """Call a factory and return its value."""

    async def serialize(self, call: Callable[[], _Result]) -> _Result:
        """Make a call that serializes values, and may be repeated. That runs the query of a lazy queryset."""

    async def is_in_django_transaction(self) -> bool:
        """Return whether the caller's Django queries run in a transaction."""

    def new_waiter(self) -> Waiter:
        """Return a waiter for the calling thread or task."""

    async def sleep(self, waiter: Waiter, timeout: float | None) -> bool:
        """Sleep until the waiter is woken. Returns False on timeout."""

    async def pause(self, seconds: float) -> None:
        """Sleep for a fixed time."""

    def spawn(self, run: Callable[[], Coroutine[Any, Any, None]], on_done: Callable[[], None]) -> bool:
        """Start `run` in the background, in an empty context, and call `on_done` at its end.

        Returns False if it cannot.
        """
