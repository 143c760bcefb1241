"""Namespaces as type checkers see them: each method that one shares with its cache has the cache's signature."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from typing_extensions import TypeVar

    from ._core import Cache
    from .aio import AsyncCache

    _Value = TypeVar("_Value", default=Any)

    class Namespace(Generic[_Value]):
        """A group of keys in a cache. See `Cache.namespace`."""

        def __init__(self, cache: Any, name: str) -> None:
            self.cache = cache
            self.name = name

            typed: Cache[_Value] = cache
            self.add = typed.add
            self.add_tags = typed.add_tags
            self.bypass = typed.bypass
            self.clear = typed.clear
            self.clear_tag = typed.clear_tag
            self.clear_tags = typed.clear_tags
            self.compare_and_put = typed.compare_and_put
            self.compare_and_remove = typed.compare_and_remove
            self.delete = typed.delete
            self.explain = typed.explain
            self.fresh = typed.fresh
            self.get = typed.get
            self.get_and_touch = typed.get_and_touch
            self.get_many = typed.get_many
            self.get_or_compute = typed.get_or_compute
            self.get_or_compute_many = typed.get_or_compute_many
            self.get_value = typed.get_value
            self.incr = typed.incr
            self.lock = typed.lock
            self.mapping = typed.mapping
            self.memoize = typed.memoize
            self.namespace = typed.namespace
            self.now = typed.now
            self.pop = typed.pop
            self.put = typed.put
            self.put_many = typed.put_many
            self.remove = typed.remove
            self.remove_many = typed.remove_many
            self.replace = typed.replace
            self.set = typed.set
            self.touch = typed.touch
            self.ttl = typed.ttl

        def __contains__(self, key: str, /) -> bool: ...
        def __iter__(self) -> Iterator[str]: ...
        def __len__(self) -> int: ...
        def prefix(self, *, only_reads: bool = False) -> str:
            """Return the current prefix of its keys. Each `clear` changes it."""

        def path(self) -> str:
            """Return its full key prefix, including those of outer namespaces."""

        def awaited(self, cache: AsyncCache[Any]) -> AsyncNamespace[Any]:
            """Return the asyncio version of this namespace, on an `AsyncCache`."""

    class AsyncNamespace(Generic[_Value]):
        """A namespace for asyncio. See `AsyncCache.namespace`."""

        def __init__(self, cache: Any, name: str) -> None:
            self.cache = cache
            self.name = name

            typed: AsyncCache[_Value] = cache
            self.add = typed.add
            self.add_tags = typed.add_tags
            self.bypass = typed.bypass
            self.clear = typed.clear
            self.clear_tag = typed.clear_tag
            self.clear_tags = typed.clear_tags
            self.compare_and_put = typed.compare_and_put
            self.compare_and_remove = typed.compare_and_remove
            self.contains = typed.contains
            self.count = typed.count
            self.delete = typed.delete
            self.explain = typed.explain
            self.fresh = typed.fresh
            self.get = typed.get
            self.get_and_touch = typed.get_and_touch
            self.get_many = typed.get_many
            self.get_or_compute = typed.get_or_compute
            self.get_or_compute_many = typed.get_or_compute_many
            self.get_value = typed.get_value
            self.incr = typed.incr
            self.lock = typed.lock
            self.memoize = typed.memoize
            self.namespace = typed.namespace
            self.pop = typed.pop
            self.put = typed.put
            self.put_many = typed.put_many
            self.remove = typed.remove
            self.remove_many = typed.remove_many
            self.replace = typed.replace
            self.set = typed.set
            self.touch = typed.touch
            self.ttl = typed.ttl

        def __aiter__(self) -> AsyncIterator[str]: ...
        async def prefix(self, *, only_reads: bool = False) -> str:
            """Return the current prefix of its keys. Each `clear` changes it."""

        async def path(self) -> str:
            """Return its full key prefix, including those of outer namespaces."""
