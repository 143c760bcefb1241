"""Clears of namespaces and tags on an `AsyncCache`."""

import asyncio
from typing import Any

import pytest

from distributed_consistent_cache import AsyncCache, Cache
from support import servers
from support.connecting import Connect


@pytest.fixture(params=["nodes", "servers"])
def cache(request: pytest.FixtureRequest, connect: Connect) -> Any:
    if request.param == "nodes":
        made: Cache[Any] = Cache(nodes=3, replicas=2)
    else:
        made = connect([server.url for server in servers.three()], prefix="aio-clears:")
        made.clear()
    with made:
        yield made


def test_a_namespace_has_the_async_methods(cache: Cache[Any]) -> None:
    async def main() -> None:
        awaited = AsyncCache(cache)
        users = awaited.namespace("users")
        assert await users.put("ada", 1, timestamp=5)
        assert (await users.get("ada"), await awaited.get("ada")) == ((1, 5), (None, -1))
        assert await users.put_many({"bob": 2}) == []
        assert {key: hit[0] for key, hit in (await users.get_many(["ada", "bob"])).items()} == {"ada": 1, "bob": 2}
        assert (await users.contains("bob"), await users.count()) == (True, 2)
        assert sorted([key async for key in users]) == ["ada", "bob"]
        assert cache.namespace("users").get("ada") == (1, 5), "threads have the same"
        inner = users.namespace("inner")
        await inner.put("key", 1)

        async def read() -> str:
            await users.clear()
            return "read before"

        assert await users.get_or_compute("row", read, ttl=60) == "read before"
        assert [await users.get("row"), await users.get("ada"), await inner.get("key")] == [(None, -1)] * 3
        assert await users.put("ada", "first", 1)
        assert await users.remove_many(["ada"]) == 1

    asyncio.run(main())


def test_a_tag_clears_what_tasks_computed(cache: Cache[Any]) -> None:
    async def main() -> None:
        awaited = AsyncCache(cache)
        numbers = iter(range(100))

        async def compute() -> int:
            return next(numbers)

        async def all_of_them() -> list[int]:
            keys = ["a", "b", "c"]
            return await asyncio.gather(
                *(awaited.get_or_compute(key, compute, ttl=60, tags=["products"]) for key in keys)
            )

        assert sorted(await all_of_them()) == sorted(await all_of_them()) == [0, 1, 2]
        await awaited.clear_tag("products")
        assert await awaited.get("a") == (None, -1)
        assert await awaited.get_many(["a", "b"]) == {}
        assert not await awaited.contains("c")
        assert await awaited.add("c", 7)
        assert sorted(await all_of_them()) == [3, 4, 7]

    asyncio.run(main())
