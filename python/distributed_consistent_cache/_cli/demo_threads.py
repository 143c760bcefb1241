"""The threads part of the `demo` command: 1,000 threads share a cache while nodes fail, and a long call frees the GIL.

Invariant: no claim depends on the order in which threads run. At most one node is down at a time, so every
acknowledged write has a live replica.
"""

import contextlib
import os
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeAlias

from .._base import text as _text
from .._core import Cache
from . import loopback

THREADS: Final = 1000
NODES: Final = 5
REPLICAS: Final = 3
# Another node fails in each round.
ROUNDS: Final = 3
SHARED_KEY: Final = "shared"
COUNTER_KEY: Final = "counter"
# By each thread, in each round.
INCREMENTS: Final = 10
# With the usual 8 MiB each, the stacks would need more address space than a small machine allows.
STACK_BYTES: Final = 256 * 1024

LARGE_VALUE_BYTES: Final = 8 * 1024 * 1024
TICK_SECONDS: Final = 0.0001
# So long that Python itself takes the GIL from no thread during the measurement.
SWITCH_INTERVAL_SECONDS: Final = 100.0

Claim: TypeAlias = Callable[[bool, str], None]


@contextlib.contextmanager
def _skipped_without_memory() -> Iterator[None]:
    """Under `ulimit -v`, the heaps that the C library reserves for threads can leave the cache no address space."""
    try:
        yield
    except MemoryError:
        print("  Skipped: this process may not use enough memory.")


@_skipped_without_memory()
def show_failures(claim: Claim) -> None:
    """Let the threads write, read and count while nodes fail. Every thread has ended when it returns."""
    with Cache[Any](NODES, REPLICAS, gossip_interval=None) as cache, _started_workers(cache) as workers:
        count = len(workers.threads)
        if not count:
            print("  Skipped: this machine refuses to start threads.")
            return
        if count < THREADS:
            print(f"  This machine refuses to start so many threads, so {count:,} run.")

        started = time.perf_counter()
        results = _run_rounds(cache, workers)
        seconds = time.perf_counter() - started
        print(f"  In {_text.duration(seconds)}, {ROUNDS} of {NODES} nodes lost their memory in turn, and recovered.")
        claim(all(results), f"all {count:,} threads read their own writes, also after each failure")

        claim(cache.sync().converged, "the nodes have converged")
        claim(
            all(_replicas_hold(cache, _own_key(thread), _entry(thread, ROUNDS - 1)) for thread in range(count)),
            f"all {REPLICAS} replicas have the last write of every thread",
        )
        claim(
            _replicas_hold(cache, SHARED_KEY, _entry(count - 1, ROUNDS - 1)),
            f"of {len(results):,} writes to one key, the highest timestamp won",
        )
        increments = len(results) * INCREMENTS
        claim(cache.get_value(COUNTER_KEY) == increments, f"{increments:,} increments of one counter add up exactly")


class _Workers:
    """Threads that use a cache in rounds. They all wait for the start of each round."""

    def __init__(self, cache: Cache[Any]) -> None:
        self.cache = cache
        self.threads: list[threading.Thread] = []
        self.round_starts = [threading.Event() for _ in range(ROUNDS)]
        self.results: queue.SimpleQueue[bool | Exception] = queue.SimpleQueue()
        self.is_stopped = False

    def start(self, count: int) -> None:
        """Start this many threads, or as many as the machine allows."""
        previous_bytes = threading.stack_size(STACK_BYTES)
        try:
            with contextlib.suppress(RuntimeError, MemoryError):
                for number in range(count):
                    thread = threading.Thread(target=self._work, args=(number,), daemon=True)
                    thread.start()
                    self.threads.append(thread)
        finally:
            threading.stack_size(previous_bytes)

    def finish_round(self) -> list[bool]:
        """Wait for the result of each thread. Raises the error of a thread that has failed."""
        results = []
        for _ in self.threads:
            result = self.results.get()
            if isinstance(result, Exception):
                raise result
            results.append(result)
        return results

    def stop(self) -> None:
        """End the threads, and skip their remaining rounds."""
        self.is_stopped = True
        for round_start in self.round_starts:
            round_start.set()
        for thread in self.threads:
            thread.join()

    def _work(self, thread: int) -> None:
        # Even the wait can fail without memory, and `finish_round` must not wait for a dead thread.
        try:
            for round_number, round_start in enumerate(self.round_starts):
                round_start.wait()
                if self.is_stopped:
                    return
                self.results.put(_write_and_read(self.cache, thread, round_number))
        except Exception as error:  # noqa: BLE001 - `finish_round` raises it
            self.results.put(error)


@contextlib.contextmanager
def _started_workers(cache: Cache[Any]) -> Iterator[_Workers]:
    workers = _Workers(cache)
    try:
        workers.start(THREADS)
        if (allowed := len(workers.threads)) < THREADS:
            # The machine is out of threads or memory. Leave half to the cache and to other programs.
            workers.stop()
            workers = _Workers(cache)
            workers.start(allowed // 2)
        yield workers
    finally:
        workers.stop()


def _run_rounds(cache: Cache[Any], workers: _Workers) -> list[bool]:
    """Return the result of each thread in each round."""
    results = []
    # Each round begins with a node down. While the threads work, it recovers and the next one fails.
    cache.fail_node(0)
    for node, round_start in enumerate(workers.round_starts):
        round_start.set()
        cache.recover_node(node)
        if node + 1 < ROUNDS:
            cache.fail_node(node + 1)
        results += workers.finish_round()
    return results


def _write_and_read(cache: Cache[Any], thread: int, round_number: int) -> bool:
    """Do one thread's round. Returns whether it read its write of the previous round, and then its new one."""
    key = _own_key(thread)
    previous = _entry(thread, round_number - 1) if round_number else (None, -1)
    has_survived = cache.get(key) == previous

    entry = _entry(thread, round_number)
    cache.put(key, *entry)
    cache.put(SHARED_KEY, *entry)
    for _ in range(INCREMENTS):
        cache.incr(COUNTER_KEY)
    return has_survived and cache.get(key) == entry


def _own_key(thread: int) -> str:
    return f"thread:{thread}"


def _entry(thread: int, round_number: int) -> tuple[str, int]:
    """Return the value and timestamp of a write. No two writes of a key have the same timestamp."""
    return f"round {round_number} of thread {thread}", round_number * THREADS + thread


def _replicas_hold(cache: Cache[Any], key: str, entry: tuple[str, int]) -> bool:
    return [cache.node(owner).get(key) for owner in cache.owners(key)] == [entry] * REPLICAS


@_skipped_without_memory()
def show_long_call(claim: Claim) -> None:
    """Compress and store a large value, while another thread counts."""
    # Hexadecimal digits compress to half their size, which keeps zstd busy.
    value = os.urandom(LARGE_VALUE_BYTES // 2).hex().encode()
    ticker = Ticker()

    with Cache[bytes](1, 1, "64MiB", compression="zstd") as cache, ticker.running() as is_running:
        if not is_running:
            print("  Skipped: this machine refuses to start threads.")
            return

        ticks = 0
        seconds = 0.0

        def ticks_during_a_put() -> bool:
            nonlocal ticks, seconds
            started = time.perf_counter()
            ticks = ticker.ticks_during(lambda: cache.put("large", value))
            seconds = time.perf_counter() - started
            return ticks > 0

        # A busy machine may give the other thread no core during one call.
        loopback.eventually(ticks_during_a_put)
        # A sleep of the same length leaves the other thread all of its time.
        ticks_max = max(ticks, ticker.ticks_during(lambda: time.sleep(seconds)))

    print(f"  Compressing and storing {_text.size(len(value))} took {_text.duration(seconds)}.")
    print(f"  Another Python thread could use {_text.percent(ticks, ticks_max)} of that time.")
    claim(ticks > 0, "other threads run during a long call")


class Ticker:
    """A thread that counts, but only while no other thread holds the GIL."""

    def __init__(self) -> None:
        self.ticks = 0
        self.stopped = threading.Event()

    @contextlib.contextmanager
    def running(self) -> Iterator[bool]:
        """Count until the block ends. Yields False if the machine refuses to start the thread."""
        thread = threading.Thread(target=self._count, daemon=True)
        previous_seconds = sys.getswitchinterval()
        try:
            sys.setswitchinterval(SWITCH_INTERVAL_SECONDS)
            with contextlib.suppress(RuntimeError):
                thread.start()
            yield thread.is_alive()
        finally:
            sys.setswitchinterval(previous_seconds)
            self.stopped.set()
            if thread.is_alive():
                thread.join()

    def ticks_during(self, call: Callable[[], object]) -> int:
        """Return how far the thread counts during a call. That is 0 if the call holds the GIL."""
        before = self.ticks
        call()
        return self.ticks - before

    def _count(self) -> None:
        while not self.stopped.wait(TICK_SECONDS):
            self.ticks += 1
