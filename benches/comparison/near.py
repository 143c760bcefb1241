"""Rows for the near cache: a hit, the delay of an invalidation, and what exited processes leave on a server."""

import contextlib
import multiprocessing
import pickle
import random
import time
from collections.abc import Callable, Iterator
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, Final

from distributed_consistent_cache import Cache

from .clients import redis_py
from .rows import THIS, Experiment, Result, Row, Rows, Sides, compared, figure, percentile, timed
from .setup import Setup, new_server, unix_url
from .values import PROTOCOL, RECORD

SPAWN: Final = multiprocessing.get_context("spawn")
# A client starts to receive invalidations within this time.
SETTLE_SECONDS: Final = 0.5


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    if not setup.has_servers or not setup.installed("redis"):
        return
    for kind, value in {"100 `bytes`": bytes(100), "dict": RECORD}.items():
        yield Row(f"near-cache hit, {kind}", partial(_hit, setup, value))
    yield Experiment("an invalidation reaches another process", partial(_invalidation, setup.scaled(500)))
    yield Experiment("processes exit without closing", partial(_churn, 2 * setup.scale, setup.scaled(10)))


@contextlib.contextmanager
def _hit(setup: Setup, value: object) -> Iterator[Sides]:
    url = unix_url(setup.server)
    with Cache.connect(url, prefix="hit:") as near, Cache(nodes=1) as nodes, redis_py(url, near_keys=1000) as theirs:
        near.put("key", value)
        nodes.put("key", value)
        theirs.set("key", pickle.dumps(value, PROTOCOL))
        while not (near.get("key")[1] >= 0 and (stats := near.stats().near) and stats.hits):
            time.sleep(0.01)
        yield {
            THIS: timed('get("key")', get=near.get),
            "in-process": timed('get("key")', get=nodes.get),
            "redis-py's client-side cache": timed('loads(get("key"))', loads=pickle.loads, get=theirs.get),
        }


@contextlib.contextmanager
def _counter(side: str, url: str) -> Iterator[tuple[Callable[[], int], Callable[[int], object]]]:
    """Yield a cached read of one number, and its write."""
    if side == THIS:
        with Cache.connect(url, prefix="echo:") as cache:
            yield lambda: cache.get("number")[0] or 0, lambda number: cache.put("number", number)
    else:
        with redis_py(url, near_keys=1000) as client:
            yield lambda: int(client.get("number") or 0), lambda number: client.set("number", number)


def _echo(side: str, url: str, changes: int, pipe: Connection) -> None:
    """Send the time at which each new value is first read."""
    with _counter(side, url) as (read, _):
        pipe.send(seen := read())
        while seen < changes:
            if (number := read()) > seen:
                seen = number
                pipe.send(time.monotonic_ns())


def _invalidation(changes: int) -> Iterator[Result]:
    """From an acknowledged put to the first read of it in a process that had the key in its near cache."""

    def delays_us(side: str, url: str) -> Iterator[float]:
        pipe, far_end = SPAWN.Pipe(duplex=False)
        reader = SPAWN.Process(target=_echo, args=(side, url, changes, far_end), daemon=True)
        reader.start()
        far_end.close()
        with _counter(side, url) as (_, put):
            pipe.recv()
            time.sleep(SETTLE_SECONDS)
            for number in range(1, changes + 1):
                put(number)
                acknowledged = time.monotonic_ns()
                yield max(pipe.recv() - acknowledged, 0) / 1e3
                time.sleep(0.0005)
        reader.join()

    # A reader keeps a core busy, so only one runs at a time. This order cancels a drift of the machine's speed.
    delays: dict[str, list[float]] = {THIS: [], "redis-py": []}
    for side in (*delays, *reversed(delays)):
        with new_server() as server:
            delays[side] += delays_us(side, unix_url(server))

    for name, share in (("median", 0.5), ("p99", 0.99)):
        yield compared(name, {side: percentile(samples, share) for side, samples in delays.items()})


def _use_and_exit(url: str, seconds: float) -> None:
    cache: Cache[Any] = Cache.connect(url)
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        key = f"key {random.randrange(1000)}"
        if random.random() < 0.2:
            cache.put(key, RECORD)
        cache.get(key)


def _churn(seconds: float, processes: int) -> Iterator[Result]:
    with new_server() as server:
        for generation in range(1, 5):
            workers = [SPAWN.Process(target=_use_and_exit, args=(unix_url(server), seconds)) for _ in range(processes)]
            for worker in workers:
                worker.start()
            for worker in workers:
                worker.join()
            time.sleep(SETTLE_SECONDS)
            yield figure(f"server kB after {generation * processes}", int(server.info("used_memory")) / 1e3)
        # The INFO has a connection too.
        yield figure("connections left", int(server.info("connected_clients")) - 1)
