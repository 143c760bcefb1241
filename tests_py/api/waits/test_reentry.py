"""A factory that needs a key which its own call is computing does not wait for itself."""

import asyncio

import pytest

from distributed_consistent_cache import AsyncCache

from .callers import GUARD_SECONDS, hanging, start

pytestmark = pytest.mark.usefixtures("limits")


def test_finite_reentry_computes_and_keeps_the_first_stored_value(connect):
    cache = connect()

    def outer():
        return cache.get_or_compute("key", lambda: "inner", ttl=60) + " and outer"

    # Django's own get_or_set gives the same result.
    assert start(cache.get_or_compute, "key", outer, ttl=60)() == cache.get("key")[0] == "inner"


def test_refresh_may_call_its_own_function(connect):
    attempts = []

    @connect().memoize(ttl=60, ignore=["is_retry", "token"])
    def token(is_retry=False):
        attempts.append(is_retry)
        return "token" if is_retry else token(is_retry=True)

    assert start(token.refresh)() == "token"
    assert attempts == [False, True]


def test_batch_may_need_its_own_keys(connect):
    cache = connect()

    def depths(numbers):
        def load(missing):
            above = depths({str(int(key) - 1) for key in missing if key != "0"})
            return {key: above.get(str(int(key) - 1), -1) + 1 for key in missing}

        return cache.get_or_compute_many(numbers, load, ttl=60)

    assert start(depths, list(map(str, range(20))))() == {str(number): number for number in range(20)}


def test_batch_may_need_a_key_that_it_waits_for(connect, limits):
    limits(holder=0.05)
    cache = connect()

    def load(missing):
        return dict.fromkeys(missing, cache.get_or_compute("b", lambda: "own", ttl=60))

    with hanging(connect(), "b"):
        assert start(cache.get_or_compute_many, ["a", "b"], load, ttl=60)() == {"a": "own", "b": "own"}


@pytest.mark.parametrize("keys", [1, 3])
def test_endless_recursion_is_an_error(connect, keys):
    cache = connect()

    def value(number):
        return cache.get_or_compute(str(number), lambda: value((number + 1) % keys), ttl=60)

    with pytest.raises(RecursionError, match=r"needs '\d' itself"):
        start(value, 0)()
    assert "0" not in cache
    assert start(cache.get_or_compute, "0", lambda: "later", ttl=60)() == "later"


def test_endless_recursion_through_tasks_is_an_error(connect):
    cache = AsyncCache(connect())

    async def value():
        return await cache.get_or_compute("key", lambda: asyncio.create_task(value()), ttl=60)

    with pytest.raises(RecursionError, match="needs 'key' itself"):
        asyncio.run(asyncio.wait_for(value(), GUARD_SECONDS))
