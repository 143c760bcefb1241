"""Rows for the largest in-process caches: 100 full nodes of 1 MB, and 1,000 clients while nodes fail."""

import os
import random
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias

from distributed_consistent_cache import Cache

from .rows import Experiment, Result, Rows, figure, percentile
from .scheduled import LOCKED_DICT, Get, during_failures, locked_dict
from .setup import Setup
from .values import names

NODES: Final = 100
# More than a node of 1 MB holds.
WRITES_PER_NODE: Final = 8_000
PERCENTILES: Final = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999}
GETS_PER_TURN: Final = 100
TURNS: Final = 4_000

Samples: TypeAlias = dict[Get, list[float]]


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    for replicas in (1, 3, 100):
        yield Experiment(f"{NODES} full nodes, replicas={replicas}", partial(_measure, setup, replicas))


def _measure(setup: Setup, replicas: int) -> Iterator[Result]:
    value = os.urandom(100)
    written = names(setup.scaled(WRITES_PER_NODE) * NODES // replicas)

    with Cache[bytes](NODES, replicas, node_capacity="1MB") as cache:
        for key in written:
            cache.put(key, value, 1)
        recent = written[-len(cache) // 3 :]
        entries = dict.fromkeys(recent, value)
        peer = locked_dict(entries)

        def get(key: str) -> object:
            # Both sides pay for one Python function.
            return cache.get(key)

        samples: Samples = {get: [], peer: []}
        _read(samples, recent, setup.scaled(TURNS))
        yield from _percentiles("one thread", samples[get], samples[peer])

        for result in during_failures(setup, cache, entries):
            yield replace(result, name=f"{setup.scaled(1_000):,} clients during failures, {result.name}")
        yield figure("% of the recently used third lost", 100 - 100 * len(cache.get_many(recent)) / len(recent))
        yield figure("CPU seconds of a recovery and `sync()`", _recovery_seconds(cache))


def _read(samples: Samples, keys: list[str], turns: int) -> None:
    """Let the sides take turns, and record the microseconds of each call, including one reading of the clock."""
    for _ in range(turns):
        for get, times in samples.items():
            for key in random.choices(keys, k=GETS_PER_TURN):
                began = time.perf_counter_ns()
                get(key)
                times.append((time.perf_counter_ns() - began) / 1e3)


def _percentiles(name: str, ours: list[float], theirs: list[float]) -> Iterator[Result]:
    for label, share in PERCENTILES.items():
        yield Result(f"{name}, {label} of `get`, µs", percentile(ours, share), {LOCKED_DICT: percentile(theirs, share)})


def _recovery_seconds(cache: Cache[bytes]) -> float:
    cache.sync()
    cache.fail_node(0)

    began = time.process_time()
    cache.recover_node(0)
    cache.sync()
    return time.process_time() - began
