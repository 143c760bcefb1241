"""The package's utilities for its users' tests."""

import asyncio
import contextlib
import time
from typing import Any
from unittest import mock

import pytest

from distributed_consistent_cache import AsyncCache, Cache, ManualClock, NoLiveNodeError
from distributed_consistent_cache.testing import cache, clock, failing
from support.helpers import wait_until

__all__ = ["cache", "clock"]


def test_fixture_gives_a_private_cache_with_a_manual_clock(cache: Cache[Any], clock: ManualClock) -> None:
    assert list(cache) == []
    cache.put("session", "Ada", ttl=60)
    clock.advance(60)
    assert cache.get("session") == (None, -1)


@pytest.mark.parametrize("nodes", [1, 3])
def test_failing_simulates_an_outage_without_losing_entries(nodes: int) -> None:
    with Cache(nodes=nodes) as users:
        users.put("user:1", "Ada", timestamp=1)
        with failing(users):
            assert users.get("user:1") == (None, -1)
            with pytest.raises(NoLiveNodeError):
                users.put("user:2", "Bob")
            assert users.get_or_compute("user:2", lambda: "computed", ttl=60) == "computed"
        assert users.get("user:1") == ("Ada", 1)
        assert "user:2" not in users


@pytest.mark.timing
def test_a_namespace_computes_once_while_the_cache_is_down(run_threads: Any) -> None:
    cache: Cache[Any] = Cache(nodes=1)
    users, calls = cache.namespace("users"), []

    def slow() -> int:
        calls.append(1)
        wait_until(lambda: len(calls) + cache.stats().compute_waits >= 12)
        # No counter shows when the waiters have joined a second computation.
        time.sleep(0.2)
        return 1

    with failing(cache):
        run_threads(12, lambda _: users.get_or_compute("key", slow, ttl=60))
    assert len(calls) <= 2


def test_a_method_of_an_async_cache_can_be_patched(cache: Cache[Any]) -> None:
    wrapper = AsyncCache(cache)
    with mock.patch.object(wrapper, "delete", side_effect=NoLiveNodeError("down")), pytest.raises(NoLiveNodeError):
        asyncio.run(wrapper.delete("a"))
    assert asyncio.run(wrapper.delete("a")) is False


INVALIDATIONS = {
    "delete": lambda cache, price: cache.delete(price.key_for()),
    "dated remove": lambda cache, price: cache.remove(price.key_for(), cache.now()),
    "remove_many": lambda cache, price: cache.remove_many([price.key_for()]),
    "overwrite": lambda cache, price: cache.set(price.key_for(), 4),
    "clear_tag": lambda cache, _: cache.clear_tag("products"),
    "clear": lambda cache, _: cache.clear(),
    "invalidate": lambda _, price: price.invalidate(),
    "invalidate_all": lambda _, price: price.invalidate_all(),
    "refresh": lambda _, price: price.refresh(),
}


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("invalidate", INVALIDATIONS.values(), ids=INVALIDATIONS)
def test_failing_retries_an_invalidation_afterwards(nodes: int, invalidate: Any) -> None:
    prices = [3]
    with Cache(nodes=nodes) as shop:
        price = shop.memoize(ttl=300, tags=["products"])(lambda: prices[-1])
        price()
        prices.append(4)

        with failing(shop), contextlib.suppress(NoLiveNodeError):
            invalidate(shop, price)
        assert price() == 4


@pytest.mark.parametrize("method", ["delete", "clear"])
def test_failing_retries_an_invalidation_in_a_namespace(cache: Cache[Any], method: str) -> None:
    users = cache.namespace("users")
    users.set("ada", 1)
    cache.set("other", 2)

    with failing(cache), pytest.raises(NoLiveNodeError):
        users.delete("ada") if method == "delete" else users.clear()
    assert (users.get_value("ada"), cache.get_value("other")) == (None, 2)


def test_failing_keeps_the_values_that_a_failed_conditional_write_meets(cache: Cache[Any]) -> None:
    cache.set("count", 1)
    with failing(cache):
        for call in (cache.add, cache.incr):
            with contextlib.suppress(NoLiveNodeError):
                call("count", 5)
    assert cache.get_value("count") == 1
