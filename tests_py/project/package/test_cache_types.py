"""The types of a cache. This file runs, and mypy checks it: each `type: ignore` marks a real error."""

import asyncio
from typing import Any, assert_type

import pytest

from distributed_consistent_cache import AsyncCache, Cache, Namespace, Node, SerializationError

Report = dict[str, int]


def test_untyped_cache_returns_any() -> None:
    cache = Cache(nodes=1)
    cache.put("key", {"rows": 1}, 1)
    value, timestamp = cache.get("key")
    assert_type(cache, Cache[Any])
    assert_type(value, Any)
    assert (value["rows"], timestamp) == (1, 1)
    assert_type(cache.get("none", 0), tuple[Any, int])


def test_typed_cache_accepts_and_returns_its_value_type() -> None:
    cache = Cache[Report](nodes=1)
    cache.put("key", {"rows": 1}, 1)
    cache.put_many({"other": {"rows": 2}}, 1)
    cache.put("key", "no report", 0)  # type: ignore[arg-type]
    value, _ = cache.get("key")
    # After a hit it is a report, without a look whether it is None; what no report has is an error.
    assert value["rows"] == 1
    assert not hasattr(value, "rows")
    assert_type(value, Report | Any)
    assert_type(cache.get("none", {}), tuple[Report, int])
    assert_type(cache.get("none", 0), tuple[Report | int, int])


def test_get_or_compute_has_the_type_of_its_factory_unless_the_cache_has_one() -> None:
    def count() -> int:
        return 1

    async def name() -> str:
        return "Ada"

    async def main() -> None:
        assert assert_type(await AsyncCache(cache).get_or_compute("name", name, ttl=60), str) == "Ada"
        assert_type(await AsyncCache(cache).get_or_compute("count", count, ttl=60), int)
        await AsyncCache(reports).get_or_compute("name", name, ttl=60)  # type: ignore[arg-type]

    cache, reports = Cache.from_url("memory://"), Cache[Report](nodes=1)
    assert assert_type(cache.get_or_compute("count", count, ttl=60), int) == 1
    assert_type(reports.get_or_compute("rows", lambda: {"rows": 1}, ttl=60), Report)
    reports.get_or_compute("count", count, ttl=60)  # type: ignore[arg-type]
    asyncio.run(main())


def test_bulk_calls_and_nodes_have_the_value_type_of_their_cache() -> None:
    cache: Cache[Report] = Cache(nodes=1)
    cache.put("key", {"rows": 1}, 1)
    assert_type(cache.get_many(["key"]), dict[str, tuple[Report, int]])
    assert_type(cache.get_many(["key"], on_error="return"), dict[str, tuple[Report | SerializationError, int]])
    assert_type(cache.node(0), Node[Report])
    assert_type(cache.node(0).get("none", 0), tuple[Report | int, int])


def test_subclass_may_declare_its_value_type() -> None:
    class Reports(Cache[Report]):
        pass

    with Reports(nodes=1) as cache:
        cache.put("key", {"rows": 1}, 1)
        assert cache.get("key")[0]["rows"] == 1
    assert issubclass(Reports, Cache)


def test_async_cache_has_the_value_type_of_its_cache() -> None:
    async def main() -> None:
        cache = AsyncCache(Cache[Report](nodes=1))
        assert_type(cache, AsyncCache[Report])
        assert_type(await cache.put("key", {"rows": 1}, 1), bool)
        assert_type(await cache.get("none", 0), tuple[Report | int, int])
        assert_type(await cache.get_many(["key"]), dict[str, tuple[Report, int]])
        await cache.put("key", "no report", 0)  # type: ignore[arg-type]
        assert [key async for key in cache] == ["key"]

    asyncio.run(main())


def test_namespace_has_the_types_of_its_cache_and_only_its_own_members() -> None:
    cache = Cache[Report](nodes=1)
    reports = cache.namespace("reports")
    reports.put("key", "no report")  # type: ignore[arg-type]
    assert_type(reports.get("none", 0), tuple[Report | int, int])
    assert_type(reports.namespace("old"), Namespace[Report])

    with pytest.raises(AttributeError):
        reports.stats()  # type: ignore[attr-defined]
    with pytest.raises(AttributeError):
        AsyncCache(cache).namespace("reports").close()  # type: ignore[attr-defined]
