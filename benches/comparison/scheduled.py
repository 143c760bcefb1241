"""Clients whose requests arrive on a schedule, as those of a web server do.

A request is timed from when it was due, so its wait for the GIL counts. A `get` has given up its turn if another
Python thread ran during it.
"""

import _thread
import itertools
import pickle
import random
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from distributed_consistent_cache import Cache

from .rows import Result, Target, percentile, ratio_max
from .setup import Setup
from .values import PROTOCOL

Get: TypeAlias = Callable[[str], object]
# When a request is due, in seconds from the start, and its keys.
Request: TypeAlias = tuple[float, list[str]]

LOCKED_DICT: Final = "`dict` with a lock"
ROUNDS: Final = 4
ROUND_SECONDS: Final = 2.0

# The time that the threads get to start.
START_SECONDS: Final = 0.2
START_SECONDS_PER_CLIENT: Final = 0.0005


@dataclass(frozen=True)
class Load:
    """Requests at random times, spread evenly over the clients. Each client is a thread."""

    clients: int
    requests_per_second: int
    gets_per_request: int

    def plans(self, keys: Sequence[str], seconds: float, seed: int) -> list[list[Request]]:
        """Return the requests of each client, in order. The same seed gives the same requests."""
        rng = random.Random(seed)
        count = max(1, round(self.requests_per_second * seconds))
        requests = [(rng.random() * seconds, rng.choices(keys, k=self.gets_per_request)) for _ in range(count)]
        return [sorted(requests[client :: self.clients]) for client in range(self.clients)]


@dataclass
class Samples:
    """The measurements of one side, in seconds."""

    gets: list[float] = field(default_factory=list)
    requests: list[float] = field(default_factory=list)
    # The times of the gets that gave up their turn.
    preempted: list[float] = field(default_factory=list)


def run_round(get: Get, plans: list[list[Request]], background: Callable[[], object], samples: Samples) -> None:
    """Run the requests while another thread repeats `background`, and add to `samples`."""
    clock = time.perf_counter
    began = clock() + START_SECONDS + START_SECONDS_PER_CLIENT * len(plans)
    # A side that cannot keep up skips its remaining gets. Their requests count with their wait so far.
    cutoff = began + 1 + 2 * max(plan[-1][0] for plan in plans if plan)
    expected = len(samples.requests) + sum(map(len, plans))

    # Each thread writes its own mark here before each step.
    running: list[object] = [None]
    ended: list[object] = []
    done = threading.Event()

    def client(plan: list[Request]) -> None:
        mark = object()
        try:
            for offset, keys in plan:
                running[0] = mark
                due = began + offset
                time.sleep(max(0, due - clock()))

                for key in keys if clock() < cutoff else ():
                    before = clock()
                    running[0] = mark
                    get(key)
                    has_kept_turn = running[0] is mark
                    samples.gets.append(clock() - before)
                    if not has_kept_turn:
                        samples.preempted.append(samples.gets[-1])
                samples.requests.append(clock() - due)
        finally:
            running[0] = mark
            ended.append(mark)
        # The end of a thread is work that a server with a pool of threads does not have.
        done.wait()

    def work() -> None:
        mark = object()
        while len(ended) < len(plans):
            running[0] = mark
            background()

    # `Thread.start` waits for each new thread, which takes long on a busy machine.
    threads_before = _thread._count()
    for plan in plans:
        _thread.start_new_thread(client, (plan,))
    time.sleep(max(0, began - 0.05 - clock()))

    try:
        work()
    finally:
        done.set()
    while _thread._count() > threads_before:
        time.sleep(0.01)
    assert len(samples.requests) == expected, "a client raised an exception"


def locked_dict(entries: Mapping[str, object]) -> Get:
    pickles = {key: pickle.dumps(value, PROTOCOL) for key, value in entries.items()}
    lock = threading.Lock()

    def get(key: str) -> object:
        with lock:
            pickled = pickles[key]
        return pickle.loads(pickled)

    return get


def under_load(
    setup: Setup, cache: Cache[Any], entries: Mapping[str, object], load: Load, background: Callable[[], object]
) -> Iterator[Result]:
    """Give both sides the same requests beside the same background work, in alternating rounds."""

    def get(key: str) -> object:
        # Both sides pay for one Python function.
        return cache.get(key)

    peer = locked_dict(entries)
    ours = Samples()
    theirs = Samples()
    for seed in range(setup.scaled(ROUNDS)):
        plans = load.plans(list(entries), ROUND_SECONDS * setup.scale, seed)
        run_round(get, plans, background, ours)
        run_round(peer, plans, background, theirs)

    hits = sum(cache.get(key)[0] == value for key, value in entries.items())
    assert hits > 0.9 * len(entries), "the cache must answer, to be compared"

    def result(name: str, figure: Callable[[Samples], float], target: Target | None = None) -> Result:
        return Result(name, figure(ours), {LOCKED_DICT: figure(theirs)}, target)

    # Python itself ends a thread's turn now and then, as the dict's figure shows.
    yield result("gets per million that gave up their turn", lambda side: 1e6 * len(side.preempted) / len(side.gets))
    yield result("p50 of `get`, µs", lambda side: percentile(side.gets, 0.5) * 1e6)
    yield result("p99 of `get`, µs", lambda side: percentile(side.gets, 0.99) * 1e6)
    yield result("p99.9 of `get`, µs", lambda side: percentile(side.gets, 0.999) * 1e6, ratio_max(3))
    yield result("p50 of a request, ms", lambda side: percentile(side.requests, 0.5) * 1e3)
    yield result("p99 of a request, ms", lambda side: percentile(side.requests, 0.99) * 1e3)


def during_failures(setup: Setup, cache: Cache[Any], entries: Mapping[str, object]) -> Iterator[Result]:
    """Compare under the load of 1,000 clients, while one node after another crashes and recovers."""
    nodes = itertools.cycle(range(len(cache.nodes())))

    def fail_and_recover() -> None:
        node = next(nodes)
        cache.fail_node(node)
        cache.recover_node(node)

    return under_load(setup, cache, entries, Load(setup.scaled(1_000), 500, 50), fail_and_recover)
