"""A cache fails on command, whatever keeps its entries."""

import asyncio
from typing import Any

import pytest

from distributed_consistent_cache import AsyncCache, Cache, NoLiveNodeError
from distributed_consistent_cache.testing import failing


def test_the_cache_is_down_until_the_outer_block_ends_and_nothing_is_lost(cache: Cache[Any]) -> None:
    cache.put("user:1", "Ada", timestamp=1)
    assert cache.get("user:1") == ("Ada", 1)
    with failing(cache):
        with failing(cache):
            assert cache.get("user:1") == (None, -1)
        assert asyncio.run(AsyncCache(cache).get("user:1")) == (None, -1)
        with pytest.raises(NoLiveNodeError):
            cache.put("user:2", "Bob")
        assert cache.get_or_compute("user:2", lambda: "computed", ttl=60) == "computed"
    assert cache.get("user:1") == ("Ada", 1)
    assert cache.add("user:2", "Bob")
