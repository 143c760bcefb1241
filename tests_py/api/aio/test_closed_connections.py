"""A closed cache gives back the connections of its event loops at once."""

import asyncio
import sys
from pathlib import Path

import pytest

from distributed_consistent_cache import AsyncCache
from support.helpers import wait_until_async


def open_files():
    return len(list(Path("/dev/fd").iterdir()))


@pytest.mark.skipif(sys.platform == "win32", reason="it counts file descriptors")
@pytest.mark.parametrize("closed", ["AsyncCache", "Cache"])
def test_closed_caches_keep_no_file_descriptors(connect, start_server, closed):
    url = start_server().url
    kept = []

    async def job():
        cache = AsyncCache(connect(url, timeout=600))
        kept.append(cache)
        await cache.incr("jobs")
        if closed == "AsyncCache":
            await cache.close()
        else:
            cache.cache.close()

    async def main():
        await job()
        before = open_files()
        for _ in range(10):
            await job()
        await wait_until_async(lambda: open_files() - before < 10)

    asyncio.run(main())
