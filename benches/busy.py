"""Measures the latency of 1,000 threads on one core against five servers, at several rates, beside redis-py.

    python benches/busy.py

Calls are due at random times, and each is timed from when it was due, so waiting for the GIL or for an earlier call
counts. At the rate 0, a call is due when its thread's last call has ended.

A fifth of the calls are puts. This cache has its default timeout and three replicas. redis-py spreads the keys over
the same servers, with one replica and an open connection for each thread. The sides take turns, each run in a new
process. The servers get the other cores. The exit status is 1 if a call of this cache raised or missed.
"""

import argparse
import contextlib
import importlib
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
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from comparison.clients import Client
from comparison.rows import THIS, Experiment, Result, Rows, compared, percentile
from comparison.setup import Setup, new_server
from comparison.values import PROTOCOL, RECORD, SIGNING_KEY, names
from distributed_consistent_cache import Cache
from distributed_consistent_cache._base.text import table
from distributed_consistent_cache._local import program

SERVERS: Final = 5
REPLICAS: Final = 3
KEYS: Final = names(1_000)
PUT_SHARE: Final = 0.2
THREADS: Final = 1_000
# Calls a second, of all threads together.
RATES: Final = (1_000, 2_000, 5_000, 10_000, 0)
SECONDS: Final = 3.0
# The threads make their first calls in this time.
WARM_UP_SECONDS: Final = 1.0

NAME: Final = "busy clients"
UNPACED: Final = "no pauses"
WITHOUT_NEAR: Final = "`near=None`"
REDIS_PY: Final = "redis-py"


@dataclass(frozen=True)
class Load:
    """What the threads of one run do."""

    threads: int
    rate: int
    seconds: float

    @property
    def name(self) -> str:
        """The rate in words."""
        return f"{self.rate:,} calls/s" if self.rate else UNPACED


@dataclass
class Run:
    """The outcomes of one run. Latencies are in milliseconds, of the calls that ended after the warm-up."""

    gets: list[float] = field(default_factory=list)
    puts: list[float] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    missed_keys: list[str] = field(default_factory=list)
    calls_per_second: float = 0.0


@contextlib.contextmanager
def this_cache(urls: list[str], _threads: int, **options: Any) -> Iterator[Client]:
    """Yield the calls of a fleet."""
    cache: Cache[Any] = Cache.connect(urls, replicas=REPLICAS, signing_key=SIGNING_KEY, **options)
    with cache:
        yield Client(lambda key: cache.get(key)[0], lambda key: cache.put(key, RECORD))


@contextlib.contextmanager
def redis_py(urls: list[str], threads: int) -> Iterator[Client]:
    """Yield the calls of one redis-py client for each server."""
    redis: Any = importlib.import_module("redis")
    shards = [redis.Redis.from_url(url, max_connections=threads) for url in urls]

    # Opening thousands of connections would take up a whole run.
    for pool in (client.connection_pool for client in shards):
        for connection in [pool.get_connection() for _ in range(threads)]:
            pool.release(connection)

    def shard(key: str) -> Any:
        return shards[zlib.crc32(key.encode()) % len(shards)]

    def get(key: str) -> object:
        stored = shard(key).get(key)
        return stored and pickle.loads(stored)

    yield Client(get, lambda key: shard(key).set(key, pickle.dumps(RECORD, PROTOCOL)))


SIDES: Final[dict[str, Callable[[list[str], int], contextlib.AbstractContextManager[Client]]]] = {
    THIS: this_cache,
    WITHOUT_NEAR: partial(this_cache, near=None),
    REDIS_PY: redis_py,
}


def make_calls(client: Client, load: Load, rng: random.Random, start: float, run: Run) -> None:
    """Make every call of one thread that is due before the run ends, however late, and time those after `start`."""
    due = start - WARM_UP_SECONDS * rng.random()
    while due < start + load.seconds:
        if (wait := due - time.monotonic()) > 0:
            time.sleep(wait)

        key = rng.choice(KEYS)
        is_put = rng.random() < PUT_SHARE
        try:
            if is_put:
                client.put(key)
            elif client.get(key) is None:
                run.missed_keys.append(key)
        except Exception as error:  # noqa: BLE001 - each side has its own classes
            run.errors.append(repr(error))

        ended = time.monotonic()
        if ended >= start:
            (run.puts if is_put else run.gets).append((ended - due) * 1000)
        due = due + rng.expovariate(load.rate / load.threads) if load.rate else ended


def measure(side: str, urls: list[str], load: Load, cores: list[int]) -> Run:
    """Run one side in this process, on these cores."""
    pin_to(cores)
    run = Run()
    gate = threading.Event()

    with SIDES[side](urls, load.threads) as client:
        for key in KEYS:
            client.put(key)

        def work(number: int) -> None:
            gate.wait()
            make_calls(client, load, random.Random(number), start, run)

        workers = [threading.Thread(target=work, args=(number,)) for number in range(load.threads)]
        for worker in workers:
            worker.start()

        # Every thread has passed the gate before the first call is due.
        start = time.monotonic() + load.threads / 2000 + WARM_UP_SECONDS
        gate.set()
        for worker in workers:
            worker.join()
        run.calls_per_second = (len(run.gets) + len(run.puts)) / max(load.seconds, time.monotonic() - start)
    return run


def pin_to(cores: list[int]) -> None:
    """Keep this process and its future children on these cores, if there are any."""
    if cores:
        os.sched_setaffinity(0, cores)


def measure_all(setup: Setup, loads: Sequence[Load], repeats: int) -> Iterator[tuple[Load, dict[str, Run]]]:
    """Yield each load with the run of each side. Its repeats are merged."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    cores = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
    if not cores:
        print("This system cannot pin a process, so the client uses all cores.")
    pin_to(cores[:-1])

    sides = [side for side in SIDES if side != REDIS_PY or setup.installed("redis")]
    with contextlib.ExitStack() as stack:
        stack.callback(pin_to, cores)
        urls = [stack.enter_context(new_server()).url for _ in range(SERVERS)]
        pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1)
        stack.enter_context(pool)

        for load in loads:
            runs: dict[str, list[Run]] = {side: [] for side in sides}
            for side in sides * repeats:
                runs[side].append(pool.submit(measure, side, urls, load, cores[-1:]).result())
            yield load, {side: merged(runs[side]) for side in sides}


def merged(runs: list[Run]) -> Run:
    """Return all calls of the runs, with their median rate."""
    total = Run(calls_per_second=statistics.median(run.calls_per_second for run in runs))
    for run in runs:
        total.gets += run.gets
        total.puts += run.puts
        total.errors += run.errors
        total.missed_keys += run.missed_keys
    return total


def rows(setup: Setup) -> Rows:
    """Return the published rows."""

    def results() -> Iterator[Result]:
        for load, runs in measure_all(setup, [Load(THREADS, rate, SECONDS) for rate in RATES], repeats=1):
            failures = {side: len(run.errors) + len(run.missed_keys) for side, run in runs.items()}
            yield compared(f"p99 of `get`, ms: {load.name}", {side: percentile(runs[side].gets, 0.99) for side in runs})
            yield compared(f"p99 of `put`, ms: {load.name}", {side: percentile(runs[side].puts, 0.99) for side in runs})
            yield compared(f"calls/s: {load.name}", {side: runs[side].calls_per_second for side in runs})
            if any(failures.values()):
                yield compared(f"failed calls: {load.name}", failures)

    yield Experiment(NAME, results)


def row_of(load: Load, side: str, run: Run) -> list[str]:
    """Return one line of the printed table."""
    latencies = [
        f"{percentile(calls, share):,.1f}" if calls else "-" for calls in (run.gets, run.puts) for share in (0.5, 0.99)
    ]
    counts = [f"{len(run.errors):,}", f"{len(run.missed_keys):,}"]
    return [side, load.name, f"{run.calls_per_second:,.0f}", *latencies, *counts]


def main() -> int:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measures many threads on one core against five servers.")
    parser.add_argument("--threads", type=int, default=THREADS)
    parser.add_argument("--rates", type=int, nargs="+", default=RATES, help="calls a second; 0 for no pauses")
    parser.add_argument("--runs", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=SECONDS, help="the length of a run, after its warm-up")
    arguments = parser.parse_args()
    if min(arguments.threads, arguments.runs, arguments.seconds) <= 0 or min(arguments.rates) < 0:
        parser.error("--threads, --runs and --seconds must be positive, and --rates at least 0")
    if program() is None:
        print("No valkey-server or redis-server is on the PATH, so nothing was measured.", file=sys.stderr)
        return 0

    # Leaves the `with` blocks, which stop the servers.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    loads = [Load(arguments.threads, rate, arguments.seconds) for rate in arguments.rates]
    with Setup(scale=1) as setup:
        measured = measure_all(setup, loads, arguments.runs)
        lines = [(load, side, run) for load, runs in measured for side, run in runs.items()]
    if setup.missing:
        print("redis-py is not installed, so it was not measured.")

    headers = ["client", "load", "calls/s", "get p50, ms", "p99", "put p50, ms", "p99", "errors", "false misses"]
    print(table(headers, [row_of(*line) for line in lines]))
    for load, side, run in lines:
        if run.errors:
            print(f"The first error of {side} with {load.name}: {run.errors[0]}")
    return int(any(run.errors or run.missed_keys for _, side, run in lines if side != REDIS_PY))


if __name__ == "__main__":
    sys.exit(main())
