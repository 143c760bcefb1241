"""Measures 1,000 threads on one core against five servers, beside redis-py: failures, throughput and latency.

    python benches/busy.py

A fifth of the calls are puts. This cache has its default timeout, three replicas and no near cache. redis-py spreads
the keys over the same servers, with one replica and a connection for each thread. The sides take turns, each run in a
new process. The servers get the other cores. The exit status is 1 if a call of this cache raised or missed.
"""

import argparse
import contextlib
import importlib
import importlib.util
import multiprocessing
import os
import pickle
import random
import resource
import signal
import statistics
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Final

from comparison.clients import Client
from comparison.setup import new_server
from comparison.values import PROTOCOL, RECORD, SIGNING_KEY, names
from distributed_consistent_cache import Cache
from distributed_consistent_cache._base.text import table
from distributed_consistent_cache._local import program

SERVERS: Final = 5
REPLICAS: Final = 3
KEYS: Final = names(1_000)
PUT_SHARE: Final = 0.2
# The threads start and open their connections in this time. Only its errors and misses count.
WARM_UP_SECONDS: Final = 1.0
PERCENTILES: Final = (50, 99, 99.9)
THIS: Final = f"this cache, {REPLICAS} replicas"
REDIS_PY: Final = "redis-py, 1 replica"


@dataclass
class Run:
    """The outcomes of one run. Latencies are in seconds, of the calls that ended after the warm-up."""

    latencies: list[float] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    missed_keys: list[str] = field(default_factory=list)
    calls_per_second: float = 0.0


@contextlib.contextmanager
def this_cache(urls: list[str], _threads: int) -> Iterator[Client]:
    """Yield the calls of a fleet."""
    cache: Cache[Any] = Cache.connect(urls, replicas=REPLICAS, signing_key=SIGNING_KEY, near=None)
    with cache:
        yield Client(lambda key: cache.get(key)[0], lambda key: cache.put(key, RECORD))


@contextlib.contextmanager
def redis_py(urls: list[str], threads: int) -> Iterator[Client]:
    """Yield the calls of one redis-py client for each server."""
    redis: Any = importlib.import_module("redis")
    shards = [redis.Redis.from_url(url, max_connections=threads) for url in urls]

    def shard(key: str) -> Any:
        return shards[zlib.crc32(key.encode()) % len(shards)]

    def get(key: str) -> object:
        stored = shard(key).get(key)
        return stored and pickle.loads(stored)

    yield Client(get, lambda key: shard(key).set(key, pickle.dumps(RECORD, PROTOCOL)))


SIDES: Final[dict[str, Callable[[list[str], int], contextlib.AbstractContextManager[Client]]]] = {
    THIS: this_cache,
    REDIS_PY: redis_py,
}


def call_until(client: Client, rng: random.Random, start: float, end: float, run: Run) -> None:
    """Make calls until `end`, and time those that end after `start`."""
    while (began := time.monotonic()) < end:
        key = rng.choice(KEYS)
        try:
            if rng.random() < PUT_SHARE:
                client.put(key)
            elif client.get(key) is None:
                run.missed_keys.append(key)
        except Exception as error:  # noqa: BLE001 - each side has its own classes
            run.errors.append(repr(error))

        ended = time.monotonic()
        if ended >= start:
            run.latencies.append(ended - began)


def measure(side: str, urls: list[str], threads: int, seconds: float, cores: list[int]) -> Run:
    """Run one side in this process, on these cores."""
    pin_to(cores)
    run = Run()
    gate = threading.Event()

    with SIDES[side](urls, threads) as client:
        for key in KEYS:
            client.put(key)

        def work(number: int) -> None:
            gate.wait()
            call_until(client, random.Random(number), start, start + seconds, run)

        workers = [threading.Thread(target=work, args=(number,)) for number in range(threads)]
        for worker in workers:
            worker.start()

        start = time.monotonic() + WARM_UP_SECONDS
        gate.set()
        for worker in workers:
            worker.join()
        run.calls_per_second = len(run.latencies) / (time.monotonic() - start)
    return run


def pin_to(cores: list[int]) -> None:
    """Keep this process and its future children on these cores, if there are any."""
    if cores:
        os.sched_setaffinity(0, cores)


def row_of(side: str, runs: list[Run]) -> list[str]:
    """Return the median rate of the runs, and the other figures over all their calls."""
    latencies = sorted(latency for run in runs for latency in run.latencies)
    percentiles = [latencies[int(len(latencies) * percentile / 100)] for percentile in PERCENTILES]
    return [
        side,
        f"{statistics.median(run.calls_per_second for run in runs):,.0f}",
        *(f"{seconds * 1000:,.1f}" for seconds in percentiles),
        f"{sum(len(run.errors) for run in runs):,}",
        f"{sum(len(run.missed_keys) for run in runs):,}",
    ]


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measures many threads on one core against five servers.")
    parser.add_argument("--threads", type=int, default=1_000)
    parser.add_argument("--runs", type=int, default=10)
    parser.add_argument("--seconds", type=float, default=2.0, help="the length of a run, after its warm-up")
    arguments = parser.parse_args()
    if min(arguments.threads, arguments.runs, arguments.seconds) <= 0:
        parser.error("--threads, --runs and --seconds must be positive")
    if program() is None:
        print("No valkey-server or redis-server is on the PATH, so nothing was measured.", file=sys.stderr)
        return 0

    # Leaves the `with` blocks, which stop the servers.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    cores = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
    if not cores:
        print("This system cannot pin a process, so the client uses all cores.")
    pin_to(cores[:-1])

    runs: dict[str, list[Run]] = {THIS: []}
    if importlib.util.find_spec("redis"):
        runs[REDIS_PY] = []
    else:
        print("redis-py is not installed, so it is not measured.")

    with contextlib.ExitStack() as stack:
        urls = [stack.enter_context(new_server()).url for _ in range(SERVERS)]
        pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1)
        stack.enter_context(pool)
        for _ in range(arguments.runs):
            for side, finished in runs.items():
                run = pool.submit(measure, side, urls, arguments.threads, arguments.seconds, cores[-1:])
                finished.append(run.result())

    headers = ["client", "calls/s", *(f"p{percentile}, ms" for percentile in PERCENTILES), "errors", "false misses"]
    print(table(headers, [row_of(side, finished) for side, finished in runs.items()]))
    for side, finished in runs.items():
        if errors := [error for run in finished for error in run.errors]:
            print(f"The first error of {side}: {errors[0]}")
    return int(any(run.errors or run.missed_keys for run in runs[THIS]))


if __name__ == "__main__":
    sys.exit(main())
