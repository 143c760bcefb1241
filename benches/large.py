"""Large values and large caches: many readers of one value beside redis-py, and the first key of an iteration.

python benches/large.py [--rounds N] [--keys N]

Each round opens new clients, so no reader knows the value or its size. redis-py reads a pickle of the same value from
one server, with a connection for each reader. The two take turns, and the table has their medians.
"""

import argparse
import asyncio
import contextlib
import logging
import os
import pickle
import statistics
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple

import redis
import redis.asyncio

from comparison.setup import new_server, unix_url
from distributed_consistent_cache import AsyncCache, Cache
from distributed_consistent_cache._base.text import table
from distributed_consistent_cache._cli import loopback
from distributed_consistent_cache._local import HOW_TO_INSTALL, program

TASKS: Final = 1000
TASK_VALUE_BYTES: Final = 1_000_000
THREADS: Final = 32
THREAD_VALUE_BYTES: Final = 10_000_000
# A busy machine must not turn into misses or errors.
TIMEOUT_SECONDS: Final = 10
NO_TIMEOUTS: Final[dict[str, Any]] = {"socket_timeout": None, "socket_connect_timeout": None}
READER_HEADERS: Final = ["readers", "cache", "misses", "seconds", "redis-py, seconds", "ratio"]
SCAN_HEADERS: Final = ["cache", "keys", "round trips to the busiest server", "first key, ms"]


class Site(NamedTuple):
    """A cache, and where redis-py finds a server that is reached in the same way."""

    name: str
    url: str
    plain_url: str
    servers: list[loopback.Server]


class Run(NamedTuple):
    """The result of one round."""

    seconds: float
    misses: int


@contextlib.contextmanager
def start_sites() -> Iterator[list[Site]]:
    """Run the servers."""
    with contextlib.ExitStack() as stack:
        plain, single, *fleet = (stack.enter_context(new_server()) for _ in range(5))
        # The replies to redis-py must not evict its value.
        plain.command("CONFIG SET maxmemory 0")
        for server in (single, *fleet):
            server.command("CONFIG SET maxmemory 256mb")

        yield [
            Site("local://", f"local://bench-large-{os.getpid()}", unix_url(plain), []),
            Site("one server", single.url, plain.url, [single]),
            Site("fleet of 3", ",".join(server.url for server in fleet), plain.url, fleet),
        ]


def connect(site: Site) -> Cache[Any]:
    """Open a client."""
    options: dict[str, Any] = {"unsigned": True} if site.servers else {}
    return Cache.from_url(site.url, timeout=TIMEOUT_SECONDS, **options)


async def in_tasks(read: Callable[[], Awaitable[Any]]) -> Run:
    """Read in all tasks at once."""

    async def is_miss() -> bool:
        return await read() is None

    began = time.perf_counter()
    misses = await asyncio.gather(*(is_miss() for _ in range(TASKS)))
    return Run(time.perf_counter() - began, sum(misses))


def in_threads(read: Callable[[], Any]) -> Run:
    """Read in all threads at once."""
    start = threading.Barrier(THREADS)

    def is_miss(_: int) -> bool:
        start.wait()
        return read() is None

    began = time.perf_counter()
    with ThreadPoolExecutor(THREADS) as pool:
        misses = sum(pool.map(is_miss, range(THREADS)))
    return Run(time.perf_counter() - began, misses)


def our_tasks(site: Site) -> Run:
    """Run one round of tasks."""
    with connect(site) as cache:
        reader = AsyncCache(cache)
        return asyncio.run(in_tasks(lambda: reader.get_value("large")))


def our_threads(site: Site) -> Run:
    """Run one round of threads."""
    with connect(site) as cache:
        return in_threads(lambda: cache.get_value("large"))


def plain_tasks(site: Site) -> Run:
    """Run one round of tasks with redis-py."""

    async def run() -> Run:
        client: Any = redis.asyncio.Redis.from_url(site.plain_url, max_connections=TASKS, **NO_TIMEOUTS)
        async with client:

            async def read() -> Any:
                return pickle.loads(await client.get("large"))

            return await in_tasks(read)

    return asyncio.run(run())


def plain_threads(site: Site) -> Run:
    """Run one round of threads with redis-py."""
    client: Any = redis.Redis.from_url(site.plain_url, **NO_TIMEOUTS)
    with client:
        return in_threads(lambda: pickle.loads(client.get("large")))


def compare(site: Site, rounds: int, *, uses_tasks: bool) -> list[str]:
    """Return the row of one cache and one kind of reader."""
    value = os.urandom(TASK_VALUE_BYTES if uses_tasks else THREAD_VALUE_BYTES)
    ours, plain = (our_tasks, plain_tasks) if uses_tasks else (our_threads, plain_threads)

    with connect(site) as writer, redis.Redis.from_url(site.plain_url) as client:
        writer.set("large", value)
        client.set("large", pickle.dumps(value))
        pairs = [(ours(site), plain(site)) for _ in range(rounds)]

    misses = sum(run.misses for run, _ in pairs)
    seconds = statistics.median(run.seconds for run, _ in pairs)
    plain_seconds = statistics.median(run.seconds for _, run in pairs)
    readers = f"{TASKS:,} tasks, 1 MB" if uses_tasks else f"{THREADS} threads, 10 MB"
    return [readers, site.name, str(misses), f"{seconds:.2f}", f"{plain_seconds:.2f}", f"{seconds / plain_seconds:.2f}"]


def first_key(site: Site, keys: int) -> list[str]:
    """Return the row of an iteration's first key. The round trips are the reads that a server has counted."""

    def reads() -> list[int]:
        return [int(server.info("total_reads_processed")) for server in site.servers]

    with connect(site) as cache:
        cache.put_many((f"row:{number}", number) for number in range(keys))
        # Asking for the count adds to it.
        earlier = reads()
        before = reads()

        began = time.perf_counter()
        next(iter(cache))
        seconds = time.perf_counter() - began
        counts = zip(earlier, before, reads(), strict=True)

    trips = max((third - second) - (second - first) for first, second, third in counts)
    return [site.name, f"{keys:,}", str(trips), f"{seconds * 1000:.1f}"]


def main() -> None:
    """Measure, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5, metavar="N", help="the rounds of each comparison")
    parser.add_argument("--keys", type=int, default=1_000_000, metavar="N", help="the size of the iterated cache")
    arguments = parser.parse_args()
    if program() is None:
        raise SystemExit(HOW_TO_INSTALL)

    logging.disable()
    with start_sites() as sites:
        rows = [compare(site, arguments.rounds, uses_tasks=tasks) for tasks in (True, False) for site in sites]
        print(table(READER_HEADERS, rows), end="\n\n", flush=True)
        print(table(SCAN_HEADERS, [first_key(site, arguments.keys) for site in sites if site.servers]))


if __name__ == "__main__":
    main()
