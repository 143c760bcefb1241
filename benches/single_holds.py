"""Rows for the longest hold of the GIL by calls for one key, while a large cache fills, evicts and empties.

A second thread wakes every millisecond, so a figure near that shows no hold. `holds.py` has the method.
"""

import gc
import random
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, NamedTuple

from comparison.rows import Experiment, Result, Rows, Target, figure
from comparison.setup import Setup
from distributed_consistent_cache import Cache, ManualClock
from holds import HELD_MAX, Watch

NODES: Final = 3
KEYS: Final = 1_000_000
# What a node takes for a small entry with a TTL.
ENTRY_BYTES: Final = 128
PAUSE_SECONDS: Final = 0.001


class Phase(NamedTuple):
    """A call, and the keys to make it with."""

    name: str
    call: Callable[[str], object]
    keys: Sequence[str]


def longest_hold(call: Callable[[str], object], keys: Sequence[str]) -> float:
    """Make a call for each key, and return the most seconds for which that kept another thread from running."""
    caller = threading.current_thread()
    is_watching = threading.Event()
    has_ended = threading.Event()

    def observe() -> float:
        watch = Watch(caller)
        earlier = watch.note()
        longest = 0.0
        is_watching.set()

        while not has_ended.is_set():
            time.sleep(PAUSE_SECONDS)
            later = watch.note()
            _, held = earlier.to(later)
            longest = max(longest, held)
            earlier = later

        watch.close()
        return longest

    with ThreadPoolExecutor(1) as pool:
        observed = pool.submit(observe)
        is_watching.wait()
        try:
            for key in keys:
                call(key)
        finally:
            has_ended.set()
        return observed.result()


def stored_values(keys: list[str], replicas: int) -> Iterator[Phase]:
    """Yield the phases of a cache that fills, evicts and empties."""
    cache: Cache[Any] = Cache(NODES, replicas, "512MiB", node_entries=len(keys) * replicas // NODES)
    with cache:
        yield Phase("put", lambda key: cache.put(key, 1), keys)
        yield Phase("get", cache.get, random.Random(0).sample(keys, len(keys)))
        yield Phase("put that evicts", lambda key: cache.put(f"new:{key}", 1, ttl=60), keys[::6])
        yield Phase("remove", cache.remove, keys[::4])


def expiring_values(keys: list[str]) -> Iterator[Phase]:
    """Yield the phases of a full node whose entries all expire at once, and give way to larger ones."""
    clock = ManualClock()
    cache: Cache[Any] = Cache(1, 1, ENTRY_BYTES * len(keys), compression=None, clock=clock)
    with cache:
        cache.put_many(dict.fromkeys(keys, 1), ttl=60)
        yield Phase("put of 90 kB", lambda key: cache.put(key, bytes(90_000)), keys[::10_000])
        clock.advance(61)
        yield Phase("put of 20 kB after the expiry", lambda key: cache.put(key, bytes(20_000)), keys[::100])


def hot_values(keys: list[str]) -> Iterator[Phase]:
    """Yield the phases of a cache that also keeps a quarter of its values decoded."""
    cache: Cache[Any] = Cache(1, 1, "2GiB")
    with cache:
        cache.put_many(dict.fromkeys(keys, (1, 2)))
        yield Phase("get", lambda key: [cache.get(key) for _ in range(3)], keys[::4])
        yield Phase(
            "computed, with a tag", lambda key: cache.get_or_compute(f"sum:{key}", int, ttl=1, tags=[key]), keys[::500]
        )
        yield Phase("clear_tag", cache.clear_tag, keys[::500])
        yield Phase("close", lambda _: cache.close(), [""])


WORKLOADS: Final[dict[str, Callable[[list[str]], Iterator[Phase]]]] = {
    "3 replicas": partial(stored_values, replicas=3),
    "2 replicas": partial(stored_values, replicas=2),
    "expiry": expiring_values,
    "hot values": hot_values,
}


def measure(workload: str, count: int) -> Iterator[Result]:
    """Yield the longest hold in each phase, in milliseconds."""
    keys = [f"row:{number}" for number in range(count)]
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-4)
    gc.disable()

    try:
        for phase in WORKLOADS[workload](keys):
            yield figure(phase.name, longest_hold(phase.call, phase.keys) * 1000, Target(HELD_MAX * 1000))
    finally:
        gc.enable()
        sys.setswitchinterval(interval)


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    count = setup.scaled(KEYS)
    for workload in WORKLOADS:
        yield Experiment(f"GIL held, ms, {count:,} entries, {workload}", partial(measure, workload, count))
