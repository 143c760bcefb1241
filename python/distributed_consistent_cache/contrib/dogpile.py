"""A backend of dogpile.cache.

    make_region().configure("distributed_consistent_cache", arguments={"location": "local:shop"})

region.set(..)            ->  a value, and when it was made, as plain data  ->  the `Cache`    CacheError: a miss
region.get_or_create(..)  ->  a miss  ->  a lease: one creates, of all processes
"""

from __future__ import annotations

import time
from collections import deque
from typing import TYPE_CHECKING, Any, Final

from dogpile.cache.api import NO_VALUE, CacheBackend, CachedValue, CacheMutex

from .._compute.policy import system_random
from .._core import CacheError
from ._shared import Shared

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

_MISS: Final = (None, -1)
# Who waits for another's value looks again after so long, and then after longer and longer.
_PAUSE_SECONDS: Final = 0.002
_PAUSE_SECONDS_MAX: Final = 0.05


# What a region kept before it had a serializer, or with one that it has no more, is a miss.
def _value(kept: Any) -> Any:
    return CachedValue(*kept) if isinstance(kept, tuple) else NO_VALUE


def _serialized(kept: Any) -> Any:
    return kept if isinstance(kept, bytes) else NO_VALUE


class Backend(CacheBackend):
    """A backend for regions.

    arguments: `location`, which is "valkey://host,valkey://other" for servers,
    "local:NAME" for one that all processes of this host share, any other name
    for nodes in this process, of 64 MiB; `lock_timeout`, seconds that one
    process creates a value before another may, 10; and those of
    `Cache.connect`, `Cache.local` or `Cache`.

    A cache that cannot answer is a miss and keeps nothing: `failures` counts
    such calls by the kind of error.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        options = dict(arguments)
        self._lock_timeout = options.pop("lock_timeout", 10)
        self._shared = Shared.of(options.pop("location", ""), options)
        self.failures = self._shared.failures

    def has_lock_timeout(self) -> bool:
        return self._shared.is_of_many

    def get_mutex(self, key: str) -> CacheMutex | None:
        # Threads of one process have a lock of dogpile's.
        return _Mutex(self._shared, key, self._lock_timeout) if self._shared.is_of_many else None

    def _get(self, key: str) -> Any:
        return self._shared.ask("get", key, missed=_MISS)[0]

    def _get_many(self, keys: Iterable[str]) -> list[Any]:
        keys = list(keys)
        found = self._shared.ask("get_many", keys, on_error="skip", missed={})
        return [found.get(key, _MISS)[0] for key in keys]

    def get(self, key: str) -> Any:
        return _value(self._get(key))

    def get_serialized(self, key: str) -> Any:
        return _serialized(self._get(key))

    def get_multi(self, keys: Iterable[str]) -> list[Any]:
        return [_value(kept) for kept in self._get_many(keys)]

    def get_serialized_multi(self, keys: Iterable[str]) -> list[Any]:
        return [_serialized(kept) for kept in self._get_many(keys)]

    def set(self, key: str, value: Any) -> None:
        self.set_serialized(key, tuple(value))

    def set_serialized(self, key: str, value: Any) -> None:
        self._shared.ask("put", key, value)

    def set_multi(self, mapping: Mapping[str, Any]) -> None:
        self.set_serialized_multi({key: tuple(value) for key, value in mapping.items()})

    def set_serialized_multi(self, mapping: Mapping[str, Any]) -> None:
        self._shared.ask("put_many", mapping)

    def delete(self, key: str) -> None:
        self._shared.ask("remove", key)

    def delete_multi(self, keys: Iterable[str]) -> None:
        self._shared.ask("remove_many", keys)


class _Mutex(CacheMutex):
    """Who creates the value of a key. It saves work and is no lock: when the cache cannot tell, all who ask may."""

    def __init__(self, shared: Shared, key: str, seconds: float) -> None:
        self._shared, self._key, self._ms = shared, key, int(seconds * 1000)
        # All threads of a region have one mutex. Who had it first gives it back first, as a rule.
        self._holders: deque[int] = deque()

    def _lease(self, holder: int, ms: int) -> bool:
        """Whether this holder has it, for so long from now on; 0 gives it back."""
        try:
            return self._shared.cache()._lease_fill(self._key, holder, ms)[0]
        except CacheError as error:
            self._shared.failed(error)
            return True

    def acquire(self, wait: bool = True) -> bool:
        holder, pause = system_random.getrandbits(63) + 1, _PAUSE_SECONDS
        while not self._lease(holder, self._ms):
            if not wait:
                return False
            time.sleep(pause)
            pause = min(2 * pause, _PAUSE_SECONDS_MAX)
        self._holders.append(holder)
        return True

    def release(self) -> None:
        self._lease(self._holders.popleft(), 0)

    def locked(self) -> bool:
        return not self._lease(0, 0)
