"""Copies keys between the Redis backend that a site is leaving and this cache. Used by `Migration`.

Invariant: a copy reads its source again after writing, and repeats if that has changed. Each writer copies its key
after its write, so the last copy of a key leaves the source's value in the target, whatever the interleaving.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from ..._backends.shared import as_ttl
from ..._base.counting import uncounted
from ..._core import SerializationError, ValueTooLargeError
from ..._transactions.view import MISS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ..._core import Cache

# How often `copy_key` tries. If the key changes every time, it has other writers, and each of them copies it too.
_COPIES_MAX: Final = 10
# A set in the old database, with the `prefix` of each entry of CACHES that has switched to the new cache.
_SWITCHED_KEY: Final = "dccache:switched"


class Entry(NamedTuple):
    """A value, its remaining TTL in seconds, and something that is equal only while the value is unchanged."""

    value: Any
    ttl: float
    version: object


class OldStore:
    """The primary of django-redis or of Django's Redis backend, by full keys. Methods raise redis-py's errors."""

    def __init__(self, backend: Any) -> None:
        self._backend = backend
        if hasattr(backend, "client"):
            client = backend.client
            self._encode = client.encode
            self._decode = client.decode
        else:
            client = backend._cache
            self._encode = client._serializer.dumps
            self._decode = client._serializer.loads

        self._redis = client.get_client(write=True)

    def make_key(self, key: str, version: int | None = None) -> str:
        """Return the full key that the backend uses. django-redis leaves that to its client."""
        return str(getattr(self._backend, "client", self._backend).make_key(key, version=version))

    def read(self, key: str) -> Entry | None:
        """Return a key's entry, or None if it is absent or is not a cached value."""
        data, ttl_ms = self._redis.pipeline(transaction=False).get(key).pttl(key).execute()
        if data is None or ttl_ms in (0, -2):
            return None

        try:
            value = self._decode(data)
        except Exception:  # noqa: BLE001 - a lock's token or another program's data can raise anything
            return None
        return Entry(value, math.inf if ttl_ms == -1 else ttl_ms / 1000, data)

    def write(self, key: str, entry: Entry | None) -> None:
        if entry is None:
            self._redis.delete(key)
        else:
            ttl_ms = None if entry.ttl == math.inf else math.ceil(entry.ttl * 1000)
            self._redis.set(key, self._encode(entry.value), px=ttl_ms)

    def scan(self, pattern: str) -> Iterator[str]:
        """Yield the keys that match a glob pattern and can hold a cached value."""
        for key in self._redis.scan_iter(match=pattern, count=1000, _type="string"):
            # A key that is not UTF-8 is another program's. It is then read under another name, and is absent.
            yield key.decode(errors="replace")

    def clear(self) -> None:
        """Clear the backend. That flushes the database, so `_SWITCHED_KEY` is written back afterwards."""
        names = self._redis.smembers(_SWITCHED_KEY)
        self._backend.clear()
        if names:
            self._redis.sadd(_SWITCHED_KEY, *names)

    def is_switched(self, name: str) -> bool:
        return bool(self._redis.sismember(_SWITCHED_KEY, name))

    def set_switched(self, name: str, *, is_switched: bool) -> None:
        if is_switched:
            self._redis.sadd(_SWITCHED_KEY, name)
        else:
            self._redis.srem(_SWITCHED_KEY, name)


class NewStore:
    """This cache, by full keys. Methods raise CacheError."""

    def __init__(self, cache: Cache[Any]) -> None:
        self._cache = cache

    def read(self, key: str) -> Entry | None:
        """Return a key's entry from the server, or None if it is absent or unreadable."""
        try:
            with uncounted():
                value, timestamp = self._cache.get(key, read_quorum="one")
        except SerializationError:
            return None

        ttl = as_ttl(self._cache.ttl(key))
        return None if timestamp == MISS or ttl <= 0 else Entry(value, ttl, timestamp)

    def write(self, key: str, entry: Entry | None) -> None:
        try:
            if entry is not None:
                self._cache.put(key, entry.value, ttl=as_ttl(entry.ttl))
                return
        except (SerializationError, ValueTooLargeError):
            # The older value must not stay.
            pass
        self._cache.remove(key)


def copy_key(source: OldStore | NewStore, target: OldStore | NewStore, key: str) -> bool:
    """Make a key of the target equal to the source's, with its TTL. Returns whether the source has it."""
    entry = source.read(key)
    for _ in range(_COPIES_MAX):
        target.write(key, entry)
        copied = entry
        entry = source.read(key)
        if (copied and copied.version) == (entry and entry.version):
            break
    return entry is not None
