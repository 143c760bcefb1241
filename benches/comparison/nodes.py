"""Rows for in-process nodes: threads, bulk writes, recovery, gossip, snapshots and memory."""

import contextlib
import os
import pickle
import random
import statistics
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from distributed_consistent_cache import Cache

from .clients import Client, this
from .in_process import replicated
from .rows import THIS, Experiment, Result, Row, Rows, Sides, Target, figure, percentile, ratio_max, seconds_of
from .setup import Setup, new_folder
from .values import PROTOCOL, RECORD, names, small_items
from .workload import calls_per_second, zipf_keys

GOSSIP_BYTES_MAX: Final = Target(64)
# After this many rounds without writes, nodes have nothing left to exchange.
ROUNDS_TO_IDLE: Final = 20
# A get that releases the GIL takes 5 ms each time. That should show in the figure, not in the length of the run.
LATENCY_SECONDS_MAX: Final = 2.0


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    keys = setup.scaled(100_000)
    at_least_even = Target(1, is_ratio=True, is_minimum=True)
    for threads in (8, 64, 1_000):
        name = f"calls per second: {threads:,} threads, 95 % reads of {keys:,} skewed keys"
        yield Row(name, partial(_mix, keys, threads, 0.5 * setup.scale), at_least_even, setup.scaled(7), is_rate=True)
    yield Experiment("`get` while another thread is busy", partial(_latency, setup.scaled(100)))
    yield Experiment("`put_many` of 1 kB values", partial(_put_many, setup.scaled(40)))
    yield Experiment("full nodes of 1 MiB", _full_nodes)
    yield Experiment(f"idle after {10 * keys:,} puts", partial(_idle_after_puts, 10 * keys))
    yield Experiment(f"snapshot of {keys:,} entries of 100 bytes", partial(_snapshot, keys))
    if Path("/proc/self/statm").exists():
        yield Experiment(f"{keys // 10:,} node failures", partial(_growth, keys // 10))


@contextlib.contextmanager
def _mix(count: int, threads: int, seconds: float) -> Iterator[Sides]:
    loads, dumps, lock = pickle.loads, pickle.dumps, threading.Lock()
    plain = dict.fromkeys(names(count), dumps(RECORD, PROTOCOL))
    ordered, keys = OrderedDict(plain), zipf_keys(count)

    def get_ordered(key: str) -> object:
        with lock:
            pickled = ordered[key]
            ordered.move_to_end(key)
        return loads(pickled)

    def put_ordered(key: str) -> None:
        pickled = dumps(RECORD, PROTOCOL)
        with lock:
            ordered[key] = pickled
            ordered.move_to_end(key)

    def put_plain(key: str) -> None:
        plain[key] = dumps(RECORD, PROTOCOL)

    with replicated() as cache:
        cache.put_many(dict.fromkeys(plain, RECORD))
        clients = {
            THIS: this(cache),
            "`dict` and pickle": Client(lambda key: loads(plain[key]), put_plain),
            "`OrderedDict` with a lock": Client(get_ordered, put_ordered),
        }
        yield {name: partial(calls_per_second, client, keys, threads, seconds) for name, client in clients.items()}


@contextlib.contextmanager
def _repeating(*calls: Callable[[], object]) -> Iterator[None]:
    """Repeat each call in its own thread until the block ends."""
    done = threading.Event()

    def repeat(call: Callable[[], object]) -> None:
        while not done.is_set():
            call()

    threads = [threading.Thread(target=repeat, args=(call,), daemon=True) for call in calls]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        done.set()
        for thread in threads:
            thread.join()


def _latency(passes: int) -> Iterator[Result]:
    """The measuring thread loses the GIL every few milliseconds whatever it calls, as the dict's figures show."""
    items = small_items(1_000)
    plain = {key: pickle.dumps(value, PROTOCOL) for key, value in items.items()}

    ours: list[float] = []
    theirs: list[float] = []

    with replicated() as cache, _repeating(int):
        cache.put_many(items)
        deadline = time.monotonic() + LATENCY_SECONDS_MAX
        for _ in range(passes):
            for samples, get in ((ours, this(cache).get), (theirs, lambda key: pickle.loads(plain[key]))):
                samples += [seconds_of(partial(get, key)) * 1e6 for key in names(1_000)]
            if time.monotonic() > deadline:
                break

    for share, target in ((0.5, None), (0.99, Target(3)), (0.999, None)):
        yield Result(f"p{share * 100:g}", percentile(ours, share), {"`dict`": percentile(theirs, share)}, target)


def _put_many(rounds: int) -> Iterator[Result]:
    items = {key: random.Random(key).randbytes(1000) for key in names(10_000)}
    many, loops, cores = [], [], []
    with replicated() as cache:
        for _ in range(rounds):
            loops.append(seconds_of(lambda: [cache.put(key, value) for key, value in items.items()]))
            worked = time.process_time()
            many.append(seconds_of(lambda: cache.put_many(items)))
            cores.append((time.process_time() - worked) / many[-1])
    # The best round counts, because other programs take cores away.
    this_us, loop_us = (min(times) / len(items) * 1e6 for times in (many, loops))
    yield Result("per key", this_us, {"a loop of `put`": loop_us}, ratio_max(1))
    yield figure("cores used", max(cores), Target(1.5, is_minimum=True))


def _full_nodes() -> Iterator[Result]:
    items = small_items(20_000)
    with Cache(1, node_capacity="1MiB") as cache:
        cache.put_many(items)
        yield figure("entries of 16 + 100 bytes in one", len(cache), Target(5_500, is_minimum=True))
    with Cache(3, 2, "1MiB", gossip_interval=None) as cache:
        cache.put_many(items)
        assert cache.sync().converged
        yield figure("gossip bytes per node and round, idle", _idle_gossip_bytes(cache), GOSSIP_BYTES_MAX)
        reports = []
        for start in range(0, 14_000, 140):
            for key in list(items)[start : start + 140 : 7]:
                cache.put(key, bytes(100))
            reports.append(cache.gossip())
        assert not any(report.items for report in reports)
        yield figure("the same with 20 puts per round", max(report.bytes for report in reports) / 3, GOSSIP_BYTES_MAX)
        times = []
        for _ in range(7):
            cache.fail_node(0)
            times.append(seconds_of(lambda: cache.recover_node(0)))
            assert cache.nodes()[0].unsynced_partitions == 0
        yield figure("ms until an emptied one is in sync", statistics.median(times) * 1e3, Target(50))


def _idle_gossip_bytes(cache: Cache[bytes]) -> float:
    reports = [cache.gossip() for _ in range(2 * ROUNDS_TO_IDLE)][ROUNDS_TO_IDLE:]
    return max(report.bytes for report in reports) / len(cache.nodes())


def _idle_after_puts(puts: int) -> Iterator[Result]:
    rising = range(puts)
    orders = {"rising": rising, "falling": rising[::-1], "shuffled": random.Random(puts).sample(rising, puts)}
    for name, timestamps in orders.items():
        with Cache(3, 2, "1MiB", gossip_interval=None) as cache:
            cache.put_many((f"key:{at:012d}", f"{at:0100d}".encode(), at) for at in timestamps)
            yield figure(f"gossip bytes, {name} timestamps", _idle_gossip_bytes(cache), GOSSIP_BYTES_MAX)


def _snapshot(count: int) -> Iterator[Result]:
    saves, loads = [], []
    with replicated() as cache, new_folder() as folder:
        cache.put_many(small_items(count))
        for _ in range(7):
            saves.append(seconds_of(lambda: cache.save(folder / "snapshot")))
            began = time.perf_counter()
            with Cache.load(folder / "snapshot") as again:
                loads.append(time.perf_counter() - began)
                assert len(again) == count
    yield figure("ms to save", statistics.median(saves) * 1e3, Target(100))
    yield figure("ms to load", statistics.median(loads) * 1e3, Target(150))


def _growth(cycles: int) -> Iterator[Result]:
    """Nodes fail and recover while two threads write. The first tenth of the cycles is a warm-up."""

    def write() -> None:
        cache.put(f"key:{random.randrange(1000)}", 1)

    def resident_mib_after(count: int) -> float:
        for cycle in range(count):
            cache.fail_node(cycle % 3)
            cache.recover_node(cycle % 3)
        return int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20

    with Cache(3, 2, "1MiB") as cache, _repeating(write, write):
        before = resident_mib_after(cycles // 10)
        yield figure("MiB by which the process grows", resident_mib_after(cycles - cycles // 10) - before, Target(5))
