"""Rows for what a site pays: Django's `get` and `set` on 5,000 keys with Zipf's distribution, in several processes.

Each backend has its default options, its own server and its own workers. The figure is calls per second of CPU time,
which includes the server and all threads of the workers.

The workers of all sides connect and read the same share of the keys once. Then the sides take equal turns. One figure
covers the first seconds, and another the time after a near cache has decided whether it pays.
"""

import contextlib
import itertools
import random
import statistics
import time
from collections.abc import Iterator
from functools import partial
from typing import Final

from distributed_consistent_cache._cli import loopback

from .django_backends import VCACHE, open_backend
from .rows import ROUNDS_MIN, THIS, Experiment, Result, Rows, Sides, Target, compared, interleaved
from .setup import Setup, cpu_seconds, new_server
from .values import record
from .workers import Workers, started
from .workload import ZIPF_EXPONENT

# The least ratio to django-vcache, by the percentage of reads and the number of processes.
TARGETS: Final = {(95, 1): 3.0, (95, 4): 2.0, (95, 16): 1.3, (80, 1): 1.0, (80, 4): 1.0, (80, 16): 1.0}
FIRST_SECONDS_TARGET: Final = Target(1.0, is_ratio=True, is_minimum=True)

KEYS: Final = [f"user:{number}" for number in range(5_000)]
WEIGHTS: Final = list(itertools.accumulate(rank**-ZIPF_EXPONENT for rank in range(1, len(KEYS) + 1)))
VALUE: Final = record(12345)
TTL_SECONDS: Final = 600
BATCH: Final = 100
CALLS_PER_TURN: Final = 800
FIRST_SECONDS: Final = 2
# A near cache has decided by then whether it pays.
SETTLE_SECONDS: Final = 10
SETTLED_SECONDS: Final = 3
LAST_PUSHES_SECONDS: Final = 0.003


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    if not setup.has_servers or not setup.installed("django"):
        return
    names = [THIS, *setup.installed(VCACHE)]
    for reads, processes in TARGETS:
        run = partial(_measure, names, reads, processes, setup.scale)
        yield Experiment(f"calls per CPU-second: {workload_name(reads, processes)}", run)


def workload_name(reads: int, processes: int) -> str:
    """Return the name of a key of `TARGETS`."""
    return f"{reads} % reads, {processes} process{'es' if processes > 1 else ''}"


def _measure(names: list[str], reads: int, processes: int, scale: float) -> Iterator[Result]:
    def rates(seconds: float) -> dict[str, float]:
        # All calls over all CPU time: a median would hide a few expensive turns.
        turns = interleaved(sides, ROUNDS_MIN, seconds * scale)
        return {name: statistics.harmonic_mean(figures) for name, figures in turns.items()}

    with _sides(names, processes, 1 - reads / 100) as sides:
        first = rates(FIRST_SECONDS)
        rates(SETTLE_SECONDS - FIRST_SECONDS)
        settled = rates(SETTLED_SECONDS)

    yield compared("first seconds", first, FIRST_SECONDS_TARGET, is_rate=True)
    yield compared("settled", settled, Target(TARGETS[reads, processes], is_ratio=True, is_minimum=True), is_rate=True)


class Site:
    """One worker process of a site."""

    def __init__(self, backend: str, url: str, number: int) -> None:
        self.cache, self.chance = open_backend(backend, url, prefix="site"), random.Random(number)
        self.plan: list[tuple[str, bool]] = []

    def store(self) -> None:
        """Write all keys."""
        for at in range(0, len(KEYS), BATCH):
            self.cache.set_many(dict.fromkeys(KEYS[at : at + BATCH], VALUE), TTL_SECONDS)

    def warm(self, share: float) -> None:
        """Read this share of the keys."""
        keys = self.chance.sample(KEYS, round(share * len(KEYS)))
        for at in range(0, len(keys), BATCH):
            self.cache.get_many(keys[at : at + BATCH])

    def prepare(self, calls: int, writes: float) -> None:
        """Draw the calls of the next turn, of which this share are writes."""
        written = set(self.chance.sample(range(calls), round(calls * writes)))
        keys = self.chance.choices(KEYS, cum_weights=WEIGHTS, k=calls)
        self.plan = [(key, at in written) for at, key in enumerate(keys)]

    def run(self) -> None:
        """Make those calls."""
        cache = self.cache
        for key, is_write in self.plan:
            if is_write:
                cache.set(key, VALUE, TTL_SECONDS)
            else:
                assert cache.get(key) == VALUE, f"{key} was lost"

    def cpu_seconds(self) -> float:
        """Return the CPU time of all threads."""
        return time.process_time()


def _turn(server: loopback.Server, workers: Workers, writes: float) -> float:
    workers.ask("prepare", CALLS_PER_TURN // len(workers.pipes), writes)
    before = sum(workers.ask("cpu_seconds")) + cpu_seconds(server)
    workers.ask("run")
    time.sleep(LAST_PUSHES_SECONDS)
    return float(CALLS_PER_TURN / (cpu_seconds(server) + sum(workers.ask("cpu_seconds")) - before))


@contextlib.contextmanager
def _sides(names: list[str], processes: int, writes: float) -> Iterator[Sides]:
    with contextlib.ExitStack() as stack:
        servers = {name: stack.enter_context(new_server()) for name in names}
        sites = {
            name: stack.enter_context(started(partial(Site, name, servers[name].url), processes)) for name in names
        }

        # No side connects until all processes are up, because its near cache would adapt meanwhile.
        for workers in sites.values():
            workers.ask("cpu_seconds")
        for workers in sites.values():
            workers.ask("store", only=1)
        for workers in sites.values():
            # In the long run, a process has read this share of the keys since their last write.
            workers.ask("warm", (1 - writes) / (1 - writes + processes * writes))

        yield {name: partial(_turn, servers[name], sites[name], writes) for name in names}
