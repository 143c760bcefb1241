"""Many tasks share their event loop's connections. Each gets its own reply, despite cancellations and failures."""

import asyncio
import contextlib
import functools
import gc
import os
import random
import threading
from collections.abc import Coroutine, Iterator
from typing import Any

import pytest

from distributed_consistent_cache import AsyncCache
from faults.proxy import Proxy
from support import outside, servers
from support.connecting import open_async, open_cache
from support.helpers import run_background_ticks, wait_until, wait_until_async
from support.programs import RunProgram
from support.threads import RunThreads


def _run_under_uvloop(main: Coroutine[Any, Any, Any]) -> Any:
    uvloop = pytest.importorskip("uvloop", reason=f"{outside.LEFT_OUT} uvloop is not installed (pip install uvloop)")
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(main)


@pytest.fixture(params=[asyncio.run, _run_under_uvloop], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Any:
    """Runs a coroutine in a new event loop, of Python's own or of uvloop."""
    return request.param


@pytest.fixture
def server() -> Iterator[servers.Server]:
    """One of its own, which a test may kill."""
    started = servers.Server()
    yield started
    started.resume()
    started.kill()


# Each get asks a server.
connect = functools.partial(open_async, near=None)


def connections_of(server: servers.Server) -> int:
    return sum(b"name=dccache" in line for line in server.ask("CLIENT", "LIST").splitlines())


def wait_for_connections(server: servers.Server, count: int) -> None:
    """The server notices a closed connection a moment later."""
    wait_until(lambda: connections_of(server) == count)


@pytest.mark.slow
def test_ten_thousand_tasks_share_two_connections(run: Any, server: servers.Server) -> None:
    async def main() -> None:
        async with await connect(server.url) as cache:

            async def task(number: int) -> None:
                assert await cache.put(f"key {number}", number, timestamp=1)
                assert await cache.get(f"key {number}") == (number, 1)

            # The process has one for reads and one for writes, and so has the loop.
            wait_until(lambda: connections_of(server) == 2)
            await asyncio.gather(*map(task, range(10_000)))
            assert connections_of(server) == 2 + 2

    run(main())


def test_a_reply_reaches_its_task_when_others_are_cancelled(run: Any, server: servers.Server) -> None:
    """Tasks are cancelled at any moment; each that goes on reads what belongs to its key."""
    chance = random.Random(1)

    async def main() -> None:
        async with await connect(server.url) as cache:
            await cache.put_many({f"key {number}": f"value {number}" for number in range(1000)}, 1)

            async def task() -> None:
                for _ in range(20):
                    number = chance.randrange(1000)
                    if chance.random() < 0.1:
                        await cache.put(f"key {number}", f"value {number}", timestamp=1)
                    assert await cache.get(f"key {number}") == (f"value {number}", 1)

            for _ in range(10):
                hunted, others = ([asyncio.create_task(task()) for _ in range(50)] for _ in range(2))
                while not all(one.done() for one in others):
                    await asyncio.sleep(0)
                    chance.choice(hunted).cancel()
                # What was wrong in any of them is raised here.
                for one in hunted:
                    with contextlib.suppress(asyncio.CancelledError):
                        await one
                await asyncio.gather(*others)
                assert any(one.cancelled() for one in hunted)
            assert await cache.get("key 7") == ("value 7", 1)

    run(main())


def test_a_put_whose_task_is_cancelled_is_on_all_owners_or_on_none(run: Any) -> None:
    async def main() -> None:
        urls = [server.url for server in servers.three()]
        async with await connect(urls, replicas=3, prefix=f"cancelled-{os.getpid()}:") as cache:
            for number in range(100):
                task = asyncio.create_task(cache.put(f"key {number}", number, timestamp=1))
                for _ in range(number % 4):
                    await asyncio.sleep(0)
                task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await task
            # What was sent before this is done before this.
            await cache.put("last", 0, timestamp=1)
            for number in range(100):
                explained = cache.cache.explain(f"key {number}")
                assert len({owner.timestamp for owner in explained.owners}) == 1, explained

    run(main())


@pytest.mark.fault
def test_unresponsive_server_times_out_while_other_servers_answer(run: Any) -> None:
    async def main() -> None:
        three = [servers.Server() for _ in range(3)]
        urls = [server.url for server in three]
        async with await connect(urls, replicas=2, timeout=2) as cache:
            await cache.sync()
            await cache.put_many({f"key {number}": number for number in range(300)}, 1)
            three[1].stop()
            async with asyncio.timeout(60):
                found = await asyncio.gather(*(cache.get(f"key {number}") for number in range(300)))
            assert found == [(number, 1) for number in range(300)]
            three[1].resume()
        for server in three:
            server.kill()

    run(main())


def test_reads_succeed_while_a_server_is_killed(run: Any) -> None:
    async def main() -> None:
        three = [servers.Server() for _ in range(3)]
        urls = [server.url for server in three]
        async with await connect(urls, replicas=2) as cache:
            await cache.sync()
            await cache.put_many({f"key {number}": number for number in range(300)}, 1)
            is_over = False
            reads = [0] * 50

            async def read(reader: int) -> None:
                while not is_over:
                    number = random.randrange(300)
                    assert await cache.get(f"key {number}") == (number, 1)
                    reads[reader] += 1

            async with asyncio.TaskGroup() as readers:
                for reader in range(len(reads)):
                    readers.create_task(read(reader))
                await wait_until_async(lambda: all(reads))

                await asyncio.to_thread(three[2].kill)
                await asyncio.to_thread(run_background_ticks, cache.cache)
                before = reads.copy()
                await wait_until_async(lambda: all(now > then + 20 for now, then in zip(reads, before, strict=True)))
                is_over = True
        for server in three[:2]:
            server.kill()

    run(main())


def test_closed_connection_is_reopened(run: Any, server: servers.Server, socket_folder: Any) -> None:
    async def main() -> None:
        async with await connect(f"unix://{socket_folder}/line") as cache:
            await cache.put("key", 1, timestamp=1)
            for _ in range(5):
                server.ask("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
                found = await asyncio.gather(*(cache.get("key") for _ in range(100)))
                assert found == [(1, 1)] * 100

    with Proxy(server.socket, str(socket_folder / "line")):
        run(main())


def test_large_and_small_values_are_transferred_concurrently(run: Any, server: servers.Server) -> None:
    async def main() -> None:
        async with await connect(server.url, compression=None) as cache:

            async def task(number: int) -> None:
                value = bytes([number]) * (8 << 20 if number % 10 == 0 else 10)
                await cache.put(f"key {number}", value, timestamp=1)
                assert (await cache.get(f"key {number}"))[0] == value

            await asyncio.gather(*map(task, range(60)))

    run(main())


def test_two_loops_in_two_threads_share_a_cache(run: Any, server: servers.Server, run_threads: RunThreads) -> None:
    with open_cache(server.url, near=None) as cache:
        both = threading.Barrier(2)

        async def main(thread: int) -> None:
            awaited = AsyncCache(cache)
            for number in range(300):
                await awaited.put(f"key {thread} {number}", number, timestamp=1)
                assert await awaited.get(f"key {thread} {number}") == (number, 1)
            both.wait()
            assert await awaited.get(f"key {1 - thread} 299") == (299, 1)

        run_threads(2, lambda thread: run(main(thread)))


def test_connections_end_with_their_loop_and_with_the_cache(run: Any, server: servers.Server) -> None:
    cache = open_cache(server.url, near=None)
    before = connections_of(server)

    async def main() -> None:
        for _ in range(3):
            # Another face of the same cache has the same connections.
            await AsyncCache(cache).get("key")
        assert connections_of(server) == before + 1

    for _ in range(5):
        run(main())
    gc.collect()
    wait_for_connections(server, before)

    async def close() -> None:
        awaited = AsyncCache(cache)
        await awaited.get("key")
        await awaited.close()

    run(close())
    wait_for_connections(server, 0)


def test_a_near_cache_hit_returns_at_once(server: servers.Server) -> None:
    # Written before the reader listens, so that no late invalidation drops its copy.
    with open_cache(server.url, near=None) as writer:
        writer.put("key", 1, timestamp=1)

    async def main() -> None:
        # The near cache is flushed when its listener starts, and when that has been silent for half of `staleness`.
        async with await open_async(server.url, staleness=60) as cache:
            await wait_until_async(lambda: (near := cache.cache.stats().near) is not None and near.hears_all)
            while cache.cache._get_here("key", None, None) is None:
                await cache.get("key")
            get = cache.get("key")
            with pytest.raises(StopIteration) as ended:
                get.send(None)
            assert ended.value.value == (1, 1)

    asyncio.run(main())


def test_forked_child_works_in_its_own_event_loop(run_program: RunProgram) -> None:
    output = run_program("""
        import asyncio, os, sys
        from support import servers
        from distributed_consistent_cache import AsyncCache, Cache

        server = servers.Server()
        cache = AsyncCache(Cache.connect(server.url, near=None, timeout=20))

        async def use(name):
            await cache.put(name, name, timestamp=1)
            await asyncio.gather(*(cache.get(name) for _ in range(100)))
            return await cache.get(name)

        async def parent():
            print(await use("parent"), flush=True)
            child = os.fork()
            if child == 0:
                # The loop of the parent is not the child's.
                asyncio._set_running_loop(None)
                print(asyncio.run(use("child")), flush=True)
                os._exit(0)
            assert await asyncio.to_thread(os.waitpid, child, 0) == (child, 0)
            print(await cache.get("child"), await use("parent"), flush=True)

        # The server is killed at exit, which an open cache would log.
        with cache.cache:
            asyncio.run(parent())
    """)
    assert output.splitlines() == ["('parent', 1)", "('child', 1)", "('child', 1) ('parent', 1)"]
