"""On Windows, `AsyncCache` makes each request to servers in a thread."""

import asyncio

from distributed_consistent_cache import AsyncCache, Cache
from distributed_consistent_cache._drivers.thread_fallback import ThreadFallback
from support import servers


def test_every_request_of_an_event_loop_also_runs_in_a_thread() -> None:
    async def main(cache: AsyncCache) -> None:
        assert await cache.put("a", 1, 1)
        assert await cache.compare_and_put("a", 2, 1)
        assert (await cache.get("a"), await cache.contains("a")) == ((2, 2), True)
        assert await cache.touch("a", 600)
        assert await cache.ttl("a") > 0
        assert await cache.compare_and_remove("a", 2)
        assert await cache.put_many({"b": 1, "c": 2}, 1) == []
        assert await cache.get_many(["a", "b"]) == {"b": (1, 1)}
        assert (await cache.incr("d"), await cache.remove("b"), await cache.remove_many(["b", "c"])) == (1, True, 1)
        assert await cache.get_or_compute_many(["e"], lambda _: {"e": 5}, ttl=600) == {"e": 5}
        assert await cache.get_value("e") == 5

    server = servers.Server()
    try:
        with Cache.connect(server.url, timeout=60, near=None) as cache:
            awaited = AsyncCache(cache)
            awaited._drivers = ThreadFallback()
            asyncio.run(main(awaited))
    finally:
        server.kill()
