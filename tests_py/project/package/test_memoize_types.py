"""A memoized function keeps its types. This file runs, and mypy checks it: each `type: ignore` marks a real error."""

import asyncio
from typing import assert_type

import pytest

from distributed_consistent_cache import AsyncCache, Cache


def test_functions_keep_their_types() -> None:
    cache = Cache[int](nodes=1)
    async_cache = AsyncCache(cache)

    @cache.memoize
    def bare(number: int) -> str:
        return str(number)

    @cache.memoize(ttl=60)
    async def load(number: int) -> str:
        return str(number)

    @async_cache.memoize
    async def bare_load(number: int) -> str:
        return str(number)

    @async_cache.namespace("users").memoize(ttl=60)
    async def user(number: int) -> str:
        return str(number)

    async def main() -> None:
        assert assert_type(await load(1), str) == assert_type(await load.refresh(1), str) == "1"
        assert assert_type(await bare_load(1), str) == assert_type(await user(1), str) == "1"
        assert assert_type(await async_cache.get_value("missing", ""), int | str) == ""

    asyncio.run(main())
    assert assert_type(bare(1), str) == "1"
    assert assert_type(cache.get_value("missing"), int | None) is None
    with pytest.raises(TypeError):
        bare()  # type: ignore[call-arg]


def test_methods_keep_their_types() -> None:
    cache = Cache(nodes=1)

    class Shop:
        @cache.memoize(ttl=60)
        def name(self, number: int) -> str:
            return str(number)

        @cache.memoize(ttl=60)
        async def load(self, number: int) -> str:
            return str(number)

        @classmethod
        @cache.memoize(ttl=60)
        def of_class(cls, number: int) -> str:
            return str(number)

        @staticmethod
        @cache.memoize(ttl=60)
        def static(number: int) -> str:
            return str(number)

    shop = Shop()
    results = [
        assert_type(shop.name(1), str),
        assert_type(shop.name.refresh(1), str),
        assert_type(Shop.name(shop, 1), str),
        assert_type(asyncio.run(shop.load(1)), str),
        assert_type(Shop.of_class(1), str),
        assert_type(shop.of_class(1), str),
        assert_type(Shop.static(1), str),
        assert_type(shop.static(1), str),
    ]
    assert set(results) == {"1"}
    assert shop.name("text") == "text"  # type: ignore[arg-type]

    assert assert_type(shop.name.prime("a", 1), bool)
    assert assert_type(asyncio.run(shop.load.prime("a", 1)), bool)
    assert assert_type(shop.name.peek(1), str) == assert_type(asyncio.run(shop.load.peek(1)), str) == "a"


def test_peek_and_prime_keep_their_types() -> None:
    cache = Cache(nodes=1)

    @cache.memoize(ttl=60, stale=60, soft_timeout=0)
    def name(number: int) -> str:
        return str(number)

    @cache.memoize(ttl=60)
    async def load(number: int) -> str:
        return str(number)

    name.cache_clear()
    load.cache_clear()
    assert assert_type(name.prime("a", 1), bool)
    assert assert_type(asyncio.run(load.prime("a", 1)), bool)
    assert assert_type(name.peek(1), str) == assert_type(asyncio.run(load.peek(1)), str) == "a"
    assert name.prime(1, 1)  # type: ignore[arg-type]
