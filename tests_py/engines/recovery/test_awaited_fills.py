"""An awaited fill gets its reply whenever the event loop polls the connections."""

import asyncio
import time

from distributed_consistent_cache import AsyncCache
from distributed_consistent_cache._compute.fills import begin_fills, end_fills


def test_awaited_fill_does_not_hang_if_its_reply_arrives_in_the_same_turn_of_the_loop(site):
    async def main():
        cache = AsyncCache(site.connect())
        await cache.put("connected", 1)
        driver = cache._drivers.current()

        def poll_until_answered():
            for _ in range(10):
                driver._poll()
                time.sleep(0.01)

        asyncio.get_running_loop().call_soon(poll_until_answered)
        fills = await begin_fills(cache._entries.driver, ["row"])
        assert [fill.is_granted for fill in fills] == [True]
        await end_fills(cache._entries.driver, fills)

    loop = asyncio.new_event_loop()
    try:
        task = loop.create_task(main())
        loop.run_until_complete(asyncio.wait([task], timeout=20))
        assert task.done(), "the fill still waits for a reply that has arrived"
        task.result()
    finally:
        loop.close()
