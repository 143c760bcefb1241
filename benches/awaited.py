"""A cache under asyncio beside redis-py's client for it, in turns, and what an `await` costs: medians.

make beside        builds the environment that this needs, and runs it

    1,000 tasks  --get-->  one server          calls a second
    one task     --get-->  nodes in this process, and near-cache hits, compared with the call without `await`
"""

import asyncio
import importlib
import pickle
import statistics
import sys
import time
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Final

from distributed_consistent_cache import AsyncCache, Cache

sys.path.append(str(Path(__file__).parents[1] / "tests_py"))
import servers

VALUE: Final = {"a": 1, "b": "two", "c": 3.0, "d": None, "e": [1, 2]}
TASKS: Final = 1000
GETS: Final = 25
ROUNDS: Final = 9
ALONE: Final = 300
CALLS: Final = 5000
# redis-py needs a connection for each call that is under way.
CONNECTIONS: Final = 64
# valkey-glide knows no Unix sockets.
PORT: Final = 17380

Get = Callable[[str], Coroutine[Any, Any, object]]


async def gets_a_second(get: Get) -> float:
    """By all tasks together."""

    async def task(number: int) -> None:
        for _ in range(GETS):
            await get(f"key {number}")

    began = time.perf_counter()
    await asyncio.gather(*map(task, range(TASKS)))
    return TASKS * GETS / (time.perf_counter() - began)


async def microseconds(get: Get) -> float:
    """One get after the other, by one task."""
    taken = []
    for _ in range(ALONE):
        began = time.perf_counter()
        await get("key 1")
        taken.append(time.perf_counter() - began)
    return statistics.median(taken) * 1e6


async def coredis(server: servers.Server, until_end: AsyncExitStack) -> Get:
    module: Any = importlib.import_module("coredis")
    client = module.Redis(unix_socket_path=server.socket, max_connections=CONNECTIONS)
    await until_end.enter_async_context(client)

    async def get(key: str) -> object:
        return pickle.loads(await client.get(key))

    await get("key 1")
    return get


async def valkey_glide(_: servers.Server, until_end: AsyncExitStack) -> Get:
    glide: Any = importlib.import_module("glide")
    settings = glide.GlideClientConfiguration([glide.NodeAddress("127.0.0.1", PORT)], request_timeout=60_000)
    client = await glide.GlideClient.create(settings)
    until_end.push_async_callback(client.close)

    async def get(key: str) -> object:
        return pickle.loads(await client.get(key))

    return get


async def on_a_server() -> None:
    """Everybody in turns."""
    server = servers.Server("--port", str(PORT))
    redis: Any = importlib.import_module("redis.asyncio")
    pool = redis.BlockingConnectionPool.from_url(server.url, max_connections=CONNECTIONS, timeout=None)
    client = redis.Redis(connection_pool=pool)

    async def theirs(key: str) -> object:
        return pickle.loads(await client.get(key))

    async with (
        AsyncExitStack() as until_end,
        await AsyncCache.connect(server.url, prefix="awaited:", near=None) as cache,
    ):
        for number in range(TASKS):
            await cache.put(f"key {number}", VALUE)
            await client.set(f"key {number}", pickle.dumps(VALUE, 5))
        sides: dict[str, Get] = {"this": cache.get, "redis.asyncio": theirs}
        for name, connect in {"coredis": coredis, "valkey-glide": valkey_glide}.items():
            try:
                sides[name] = await connect(server, until_end)
            except ImportError as error:
                print(f"{name} was not measured: {error}")
        together: dict[str, list[float]] = {name: [] for name in sides}
        alone: dict[str, list[float]] = {name: [] for name in sides}
        for _ in range(ROUNDS):
            for name, get in sides.items():
                together[name].append(await gets_a_second(get))
                alone[name].append(await microseconds(get))
    await pool.disconnect()
    print(f"A dict of 5 fields, one server  {TASKS:,} tasks      one task")
    for name in sides:
        rate, time_of_one = statistics.median(together[name]), statistics.median(alone[name])
        print(f"  {name:22}{rate:>14,.0f} gets/s{time_of_one:>8.0f} us")


async def of_one(what: str, cache: Cache[Any]) -> None:
    """A hit that no server is asked for, with `await` and without."""
    awaited = AsyncCache(cache)
    for name, value in {"int": 1, "bytes, 100": b"x" * 100, "dict, 5 fields": VALUE}.items():
        cache.put("key", value)
        cache.get("key")
        taken: tuple[list[float], list[float]] = ([], [])
        for _ in range(5 * ROUNDS):
            began = time.perf_counter()
            for _ in range(CALLS):
                await awaited.get("key")
            between = time.perf_counter()
            for _ in range(CALLS):
                cache.get("key")
            taken[0].append(between - began)
            taken[1].append(time.perf_counter() - between)
        with_await, without = (statistics.median(times) / CALLS * 1e9 for times in taken)
        print(f"  {what}, {name:16}{with_await:>7,.0f} ns{without:>7,.0f} ns{with_await / without:>7.2f} x")


async def main() -> None:
    """Measure both, and print tables."""
    print("A hit in this process          await   without")
    await of_one("nodes", Cache(nodes=1))
    if servers.program() is None:
        print("no Valkey or Redis server: a cache on servers was not measured under asyncio")
        return
    await of_one("near ", Cache.connect(servers.Server().url))
    await on_a_server()


if __name__ == "__main__":
    asyncio.run(main())
