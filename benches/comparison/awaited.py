"""Rows for asyncio: what an `await` adds to a hit, and reads from a server compared with other asyncio clients."""

import asyncio
import contextlib
import importlib
import pickle
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Final, TypeAlias

from distributed_consistent_cache import AsyncCache, Cache
from distributed_consistent_cache._cli import loopback

from .clients import connect, fill_redis_py, glide_settings
from .rows import THIS, Row, Rows, Sides, seconds_of
from .setup import Setup, unix_url
from .values import RECORD, names

HITS: Final = 5000
GETS_PER_TASK: Final = 10
# redis-py and coredis need a connection for each call in progress.
CONNECTIONS: Final = 64

Get: TypeAlias = Callable[[str], Awaitable[Any]]


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    places: dict[str, Callable[[], Cache[Any]]] = {"in-process": partial(Cache, nodes=1)}
    if setup.has_servers:
        places["near cache"] = lambda: Cache.connect(unix_url(setup.server), prefix="awaited hit:")
    for place, open_cache in places.items():
        for kind, value in {"int": 1, "100 `bytes`": bytes(100), "dict": RECORD}.items():
            yield Row(f"awaited hit, {place}, {kind}", partial(_hit, open_cache, value))
    if setup.has_servers and setup.installed("redis"):
        for tasks in (1, setup.scaled(1000)):
            name = f"calls per second: {tasks:,} asyncio tasks, no near cache"
            yield Row(name, partial(_from_the_server, setup, tasks), is_rate=True)


@contextlib.contextmanager
def _hit(open_cache: Callable[[], Cache[Any]], value: object) -> Iterator[Sides]:
    async def awaiting() -> None:
        for _ in range(HITS):
            await tasks.get("key")

    async def calling() -> None:
        for _ in range(HITS):
            cache.get("key")

    def turn(loop: Callable[[], Any]) -> float:
        return seconds_of(lambda: runner.run(loop())) / HITS * 1e6

    with open_cache() as cache, asyncio.Runner() as runner:
        tasks = AsyncCache(cache)
        cache.put("key", value)
        yield {THIS: partial(turn, awaiting), "without `await`": partial(turn, calling)}


async def _peers(setup: Setup, stack: contextlib.AsyncExitStack) -> dict[str, Get]:
    """Connect each peer, and return its `get`. All sides use TCP, because valkey-glide has nothing else."""
    url = setup.server.url
    redis: Any = importlib.import_module("redis.asyncio")
    pool = redis.BlockingConnectionPool.from_url(url, max_connections=CONNECTIONS, timeout=None)
    stack.push_async_callback(pool.disconnect)
    clients = {"redis-py": redis.Redis(connection_pool=pool)}
    if setup.installed("coredis"):
        clients["coredis"] = importlib.import_module("coredis").Redis(
            loopback.HOST, setup.server.port, max_connections=CONNECTIONS
        )
        await stack.enter_async_context(clients["coredis"])
    if setup.installed("valkey-glide"):
        glide = importlib.import_module("glide")
        clients["valkey-glide"] = await glide.GlideClient.create(glide_settings(glide, setup.server))
        stack.push_async_callback(clients["valkey-glide"].close)

    async def get(client: Any, key: str) -> object:
        return pickle.loads(await client.get(key))

    return {name: partial(get, client) for name, client in clients.items()}


@contextlib.contextmanager
def _from_the_server(setup: Setup, tasks: int) -> Iterator[Sides]:
    keys, done = names(tasks), asyncio.Event()

    async def hold_peers() -> None:
        # coredis must be closed by the task that opened it.
        async with contextlib.AsyncExitStack() as stack:
            opened.set_result(await _peers(setup, stack))
            await done.wait()

    async def our_get(client: AsyncCache[Any], key: str) -> object:
        return (await client.get(key))[0]

    async def task(get: Get, key: str) -> None:
        for _ in range(GETS_PER_TASK):
            assert await get(key) == RECORD

    async def all_tasks(get: Get) -> None:
        await asyncio.gather(*(task(get, key) for key in keys))

    def turn(get: Get) -> float:
        return tasks * GETS_PER_TASK / seconds_of(lambda: loop.run_until_complete(all_tasks(get)))

    fill_redis_py(setup.server, keys)
    with connect(setup.server.url, prefix="tasks:", near=None) as cache, asyncio.Runner() as runner:
        cache.put_many(dict.fromkeys(keys, RECORD))
        loop = runner.get_loop()
        opened, holder = loop.create_future(), loop.create_task(hold_peers())
        first, _ = loop.run_until_complete(asyncio.wait([opened, holder], return_when=asyncio.FIRST_COMPLETED))
        gets = {THIS: partial(our_get, AsyncCache(cache)), **first.pop().result()}
        yield {name: partial(turn, get) for name, get in gets.items()}
        done.set()
        loop.run_until_complete(holder)
