"""Concurrent tasks that use the same key on a server do not block each other."""

import asyncio
import re
from collections.abc import Iterator

import pytest

from support import servers
from support.connecting import open_async


@pytest.fixture
def server() -> Iterator[servers.Server]:
    server = servers.Server()
    yield server
    server.kill()


def test_concurrent_increments_need_few_writes_each(server: servers.Server) -> None:
    async def main() -> list[int]:
        async with await open_async(server.url) as cache:
            return await asyncio.gather(*(cache.incr("visits") for _ in range(1200)))

    assert sorted(asyncio.run(main())) == list(range(1, 1201))
    (scripts,) = re.findall(rb"evalsha:calls=(\d+)", server.ask("INFO", "commandstats"))
    assert int(scripts) < 4 * 1200


def test_a_task_that_is_cancelled_at_any_await_keeps_no_lease(server: servers.Server) -> None:
    async def main() -> None:
        async with await open_async(server.url, near=None) as cache:
            for turns in range(1, 30):
                task = asyncio.create_task(cache.get_or_compute("key", lambda: asyncio.sleep(100), ttl=60))
                for _ in range(turns):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
                await cache.get("all that was sent has arrived")
                assert server.ask("KEYS", "*~fills:*") == []

    asyncio.run(main())
