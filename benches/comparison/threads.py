"""Rows for how reads scale with threads on free-threaded Python, compared with cachebox and moka-py.

The share is the speed-up of N threads over one, divided by the speed-up when each thread has its own cache. The four
runs alternate, and the fastest of each counts, since noise only slows a run.
"""

import contextlib
import importlib
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, TypeAlias

from distributed_consistent_cache import Cache

from .rows import Experiment, Result, Rows, figure
from .setup import Setup

Read: TypeAlias = Callable[[str], object]
# Makes a cache that holds these keys, and returns the function that reads one.
Subject: TypeAlias = Callable[[list[str]], Read]

KEYS_PER_THREAD: Final = 1000
CALLS_PER_RUN: Final = 30_000
VALUE: Final = "x" * 100


def filled(cache: Any, keys: list[str]) -> Read:
    """Store the keys, and return the cache's `get`."""
    for key in keys:
        cache.set(key, VALUE)
    read: Read = cache.get
    return read


def memoized(decorator: Callable[[Read], Read], keys: list[str]) -> Read:
    """Return a memoized function that has been called with the keys."""

    def compute(key: str) -> str:
        return key.ljust(len(VALUE))

    function = decorator(compute)
    for key in keys:
        function(key)
    return function


def subjects(setup: Setup, caches: contextlib.ExitStack) -> Iterator[tuple[str, Subject]]:
    """Return what can be measured here, by name."""

    def in_process() -> Cache[Any]:
        return caches.enter_context(Cache.from_url("memory://"))

    def near() -> Cache[Any]:
        prefix = f"{time.monotonic_ns()}:"
        return caches.enter_context(Cache.connect(setup.server.url, prefix=prefix, unsigned=True, timeout=10))

    yield "get, memory://", lambda keys: filled(in_process(), keys)
    yield "memoized, memory://", lambda keys: memoized(in_process().memoize(ttl=3600), keys)
    if setup.has_servers:
        yield "get, near", lambda keys: filled(near(), keys)
        yield "memoized, near", lambda keys: memoized(near().memoize(ttl=3600), keys)
    if setup.installed("cachebox"):
        cachebox = importlib.import_module("cachebox")
        yield "get, cachebox", lambda keys: cachebox.LRUCache(1 << 20, dict.fromkeys(keys, VALUE)).get
        yield "memoized, cachebox", lambda keys: memoized(cachebox.cached(cachebox.LRUCache(1 << 20)), keys)
    if setup.installed("moka-py"):
        moka = importlib.import_module("moka_py")
        yield "get, moka-py", lambda keys: filled(moka.Moka(1 << 20), keys)
        yield "memoized, moka-py", lambda keys: memoized(moka.cached(maxsize=1 << 20), keys)


def calls_per_second(work: list[tuple[Read, list[str]]]) -> float:
    """Run one thread for each function and its keys, and return their total rate."""
    barrier, spans = threading.Barrier(len(work)), []

    def run(read: Read, keys: list[str]) -> None:
        # Threads do not share key objects, as if each had parsed its own request.
        own = [key.encode().decode() for key in keys] * (CALLS_PER_RUN // len(keys))
        for key in own[: 4 * KEYS_PER_THREAD]:
            read(key)
        barrier.wait()
        began = time.perf_counter()
        for key in own:
            read(key)
        spans.append((began, time.perf_counter()))

    threads = [threading.Thread(target=run, args=one) for one in work]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return len(work) * CALLS_PER_RUN / (max(ended for _, ended in spans) - min(began for began, _ in spans))


def measure(subject: Subject, keys: list[list[str]], rounds: int) -> Iterator[Result]:
    """Return the figures of one row. `keys` has a list for each thread."""
    every = sorted({key for own in keys for key in own})
    alone, common = subject(every), subject(every)
    apart = [(subject(every), own) for own in keys]
    runs = [[(alone, keys[0])], [(common, own) for own in keys], apart[:1], apart]
    rates = [[calls_per_second(run) for run in runs] for _ in range(rounds)]
    one, many, one_apart, many_apart = map(max, zip(*rates, strict=True))
    yield Result("million calls per second", many / 1e6, {"one thread": one / 1e6}, is_rate=True)
    yield figure("share", many / one / (many_apart / one_apart))


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    if getattr(sys, "_is_gil_enabled", lambda: True)():
        print("The GIL is enabled, so threads cannot run in parallel. Use a free-threaded Python.", file=sys.stderr)
    threads = range(setup.threads)
    workloads = {
        "different keys": [[f"user:{thread}:{number}" for number in range(KEYS_PER_THREAD)] for thread in threads],
        "one hot key": [["user:1"] for _ in threads],
    }
    caches = contextlib.ExitStack()
    for name, subject in subjects(setup, caches):
        for workload, keys in workloads.items():
            with caches:
                yield Experiment(f"{name}, {workload}", partial(measure, subject, keys, setup.scaled(41)))
