"""A source becomes ten times slower, and then hangs, under 50 requests a second on four workers.

    python benches/slow_source.py [--style threads|asyncio|gevent] [--soft-timeout 0.1|none] [--keys 20] [--hang 40]

It starts a server of its own. For every 10 seconds it prints the longest wait, and the sums of the workers' peaks.
"""

import argparse
import asyncio
import contextlib
import importlib
import json
import logging
import os
import random
import resource
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Iterator

WORKERS = 4
REQUESTS_PER_SECOND = 50
QUERY_SECONDS = 0.05
PERIOD_SECONDS = 10


class Worker:
    """One process of the site. The source is healthy in the first period, slow in the second, and then hangs."""

    def __init__(self, options: argparse.Namespace) -> None:
        """Open the cache, and store a result for each key."""
        self.options = options
        self.connections: set[sqlite3.Connection] = set()
        self.running: set[float] = set()
        self.waits: list[float] = []

        cache = importlib.import_module("distributed_consistent_cache").Cache.local(options.worker)
        memoize = cache.memoize(ttl=1, stale=3600, soft_timeout=options.soft_timeout)
        self.load = memoize(self._query_async if options.style == "asyncio" else self._query)
        for key in range(options.keys):
            if asyncio.iscoroutine(primed := self.load.prime(key, key)):
                asyncio.run(primed)
        self.began = time.monotonic()

    def __cache_key__(self) -> str:
        """Let all workers share their results."""
        return "site"

    @contextlib.contextmanager
    def _connected(self) -> Iterator[float]:
        period = int((time.monotonic() - self.began) / PERIOD_SECONDS)
        with contextlib.closing(sqlite3.connect(":memory:")) as connection:
            self.connections.add(connection)
            try:
                yield QUERY_SECONDS * 10**period if period < 2 else 86_400
            finally:
                self.connections.remove(connection)

    def _query(self, key: int) -> int:
        with self._connected() as seconds:
            time.sleep(seconds)
        return key

    async def _query_async(self, key: int) -> int:
        with self._connected() as seconds:
            await asyncio.sleep(seconds)
        return key

    @contextlib.contextmanager
    def _timed(self) -> Iterator[None]:
        began = time.monotonic()
        self.running.add(began)
        yield
        self.running.remove(began)
        self.waits.append(time.monotonic() - began)

    def _request(self, key: int) -> None:
        with self._timed():
            self.load(key)

    async def _request_async(self, key: int) -> None:
        with self._timed():
            await self.load(key)

    def serve(self) -> None:
        """Start requests at a fixed rate, and print the peaks of each period. A request that fails counts as hung."""
        loop = asyncio.new_event_loop()
        if self.options.style == "asyncio":
            threading.Thread(target=loop.run_forever, daemon=True).start()

        for _ in range(2 + self.options.hang // PERIOD_SECONDS):
            threads = connections = 0
            for _ in range(PERIOD_SECONDS * REQUESTS_PER_SECOND // WORKERS):
                key = random.randrange(self.options.keys)
                if self.options.style == "asyncio":
                    asyncio.run_coroutine_threadsafe(self._request_async(key), loop)
                else:
                    threading.Thread(target=self._request, args=(key,), daemon=True).start()

                time.sleep(WORKERS / REQUESTS_PER_SECOND)
                threads = max(threads, threading.active_count())
                connections = max(connections, len(self.connections))

            wait = max(self.waits + [time.monotonic() - began for began in list(self.running)])
            self.waits.clear()
            memory_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
            print(json.dumps([wait, threads, connections, memory_mib]), flush=True)


def run_site() -> None:
    """Start the workers, and print their figures."""
    name = f"slow-source-{os.getpid()}"
    command = [sys.executable, __file__, *sys.argv[1:], "--worker", name]
    with contextlib.ExitStack() as stack:
        workers = [stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE)) for _ in range(WORKERS)]

        print("source   longest wait  threads  connections  MiB")
        for period, lines in enumerate(zip(*(worker.stdout or () for worker in workers), strict=True)):
            waits, threads, connections, memory = zip(*map(json.loads, lines), strict=True)
            state = ("healthy", "slow", "hangs")[min(period, 2)]
            print(f"{state:8} {max(waits):10.3f} s {sum(threads):8} {sum(connections):12} {sum(memory):4}", flush=True)


def main() -> None:
    """Run the site, or one of its workers."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--style", choices=["threads", "asyncio", "gevent"], default="threads")
    parser.add_argument("--soft-timeout", default="0.1")
    parser.add_argument("--keys", type=int, default=20)
    parser.add_argument("--hang", type=int, default=40, help="seconds")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()

    if options.worker is None:
        run_site()
        return

    if options.style == "gevent":
        importlib.import_module("gevent.monkey").patch_all(ssl=False)
    logging.disable()
    Worker(options).serve()


if __name__ == "__main__":
    main()
