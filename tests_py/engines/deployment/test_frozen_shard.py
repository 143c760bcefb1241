"""A frozen shard of a Cluster delays only its own calls."""

import asyncio

import pytest

from distributed_consistent_cache import AsyncCache
from support.topologies import slot_of

pytestmark = pytest.mark.fault


def test_calls_to_other_shards_finish_while_calls_to_a_frozen_shard_wait(cluster, connect, options):
    cache = connect(cluster.url, staleness=0.5, timeout=60)
    frozen, keys = cluster.primaries[0], [f"key-{number}" for number in range(30)]
    stuck = [key for key in keys if cluster.owner(slot_of(options["prefix"] + key)) is frozen]
    others = [key for key in keys if key not in stuck]

    async def main():
        async_cache = AsyncCache(cache)
        frozen.stop()
        try:
            waiting = [
                asyncio.create_task(async_cache.put(stuck[0], "task")),
                asyncio.create_task(asyncio.to_thread(cache.put, stuck[1], "thread")),
            ]
            # Long enough for the background heartbeat to wait for the frozen shard too.
            for version in range(30):
                await asyncio.sleep(0.1)
                await async_cache.put_many(dict.fromkeys(others, version))
                assert [cache.incr(key) for key in others] == [version + 1] * len(others)
                assert [(await async_cache.get(key))[0] for key in others] == [version + 1] * len(others)
            assert not any(call.done() for call in waiting)
        finally:
            frozen.resume()
        assert await asyncio.gather(*waiting) == [True, True]

    asyncio.run(main())
