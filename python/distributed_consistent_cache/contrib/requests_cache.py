"""A requests-cache backend. Responses are stored as plain data, in a namespace of the cache.

session = CachedSession(backend=Cache("local://shop"))
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from requests_cache.backends.base import BaseCache, BaseStorage
from requests_cache.serializers import dict_serializer

from .._backends.shared import Shared, as_ttl
from .._base.options import parse_options
from .._core import CacheError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from .. import _core

# An expired response is kept for revalidation and `stale_if_error`, as long as by the library's Redis backend.
_EXPIRED_SECONDS: Final = 3600


class Cache(BaseCache):
    """A backend for `CachedSession`.

    location: "valkey://host,valkey://other" for servers, "local://NAME" for a server shared by the processes of this
    host, "memory://" for a private cache of 64 MiB, or a name that the backends of this process share. cache_name:
    sessions with the same location and name share their responses. options: arguments of `Cache.connect`,
    `Cache.local` or `Cache`. A response is deleted an hour after it has expired, unless you set `default_ttl`.

    While the cache is unavailable, reads miss and writes are dropped. `failures` counts such calls by error type.

    `delete`, `filter`, `urls` and `len` scan every key, so do not call them for each request. `clear` is one write. A
    response that is too large is returned without being stored.
    """

    def __init__(self, location: str | Iterable[str] = "", cache_name: str = "http_cache", **options: Any) -> None:
        super().__init__(cache_name)
        # Responses are plain data, so never run a pickle, regardless of who wrote it.
        self._shared = shared = Shared.of(location, {"decode": "plain", **parse_options(options)})
        shared.add_backend(waits=False)
        self.failures = shared.failures
        self.responses = Storage(shared, f"{cache_name}:responses")
        self.redirects = Storage(shared, f"{cache_name}:redirects")

    @property
    def cache(self) -> _core.Cache[Any]:
        """The underlying `Cache`, for `stats()`, `metrics()` or `serve()`."""
        return self._shared.cache()


class Storage(BaseStorage[str, Any]):
    """The responses or the redirects of a `Cache`. Counting and iterating scan all keys of the cache."""

    def __init__(self, shared: Shared, name: str) -> None:
        super().__init__(serializer=dict_serializer)
        self._shared = shared
        self._name = name

    def _call(self, operation: str, *args: Any, fallback: Any = None) -> Any:
        return self._shared.call(operation, *args, namespace=self._name, fallback=fallback)

    def __getitem__(self, key: str) -> Any:
        value, timestamp = self._call("get", key, fallback=(None, -1))
        if timestamp < 0:
            raise KeyError(key)
        return self.deserialize(key, value)

    def __setitem__(self, key: str, value: Any) -> None:
        seconds = getattr(value, "expires_delta", None)
        has_default = self._shared._options.get("default_ttl") is not None
        ttl = None if seconds is None or has_default else as_ttl(max(seconds, 0) + _EXPIRED_SECONDS)
        self._shared.call("put", key, self.serialize(value), ttl=ttl, namespace=self._name)

    def __delitem__(self, key: str) -> None:
        if not self._call("remove", key):
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        return self._call("__contains__", key, fallback=False)

    def __iter__(self) -> Iterator[str]:
        try:
            yield from self._call("__iter__", fallback=())
        except CacheError as error:
            # A server failed during the scan, and no other has its keys.
            self._shared.record_failure(error)

    def __len__(self) -> int:
        return self._call("__len__", fallback=0)

    def items(self) -> Any:
        """Return the keys and values. An entry that disappears during the iteration is skipped."""
        return ((key, value) for key in self if (value := self.get(key)) is not None)

    def values(self) -> Any:
        """See `items`."""
        return (value for _, value in self.items())

    def bulk_delete(self, keys: Iterable[str]) -> None:
        """Delete several keys, ignoring those that are missing."""
        self._call("remove_many", keys)

    def clear(self) -> None:
        """Delete all keys, with one write."""
        self._call("clear")
