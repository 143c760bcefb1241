"""Rows for whole Django requests, in the shapes of real pages, with a round trip of 0.5 ms to the server.

Each backend has its default options, a new server, and two new workers that serve requests alternately, one at a time.
So a worker reads what the other has written. All sides serve the same requests in shuffled turns, without a warm-up.
Latency is measured inside the worker. CPU time includes all threads of both workers, but not the time between turns.
"""

import contextlib
import random
import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from distributed_consistent_cache._cli import loopback

from .django_backends import CACHEX, CLASSES, PEERS, REDIS, TRACKING, VCACHE
from .django_site import VISITORS, Worker
from .network import network_to
from .rows import ROUNDS_MIN, THIS, Experiment, Result, Rows, Target, compared, figure, ratio_max
from .setup import Setup, cpu_seconds, new_server
from .workers import Workers, started

ROUND_TRIP_SECONDS: Final = 0.0005
SHAPE_SECONDS: Final = 8
FIRST_SECONDS: Final = 2
WORKERS: Final = 2
PINGS_PER_ROUND: Final = 20
LAST_PUSHES_SECONDS: Final = 0.002


@dataclass(frozen=True)
class Shape:
    """A kind of page."""

    name: str
    # The path of a request, by the number of earlier requests.
    path: Callable[[int], str]
    requests_per_turn: int
    # A request after each turn, which is not measured.
    reset_path: str | None = None
    vcache_ratio_max: float | None = None


SHAPES: Final = (
    Shape("3 hot reads", lambda _: "/read/3", 40),
    Shape("120 hot reads and a session", lambda served: f"/visit/{served // VISITORS}", 2, vcache_ratio_max=0.1),
    Shape("800 reads", lambda _: "/read/800", 1),
    Shape("20 reads, each written again", lambda served: f"/rewrite/{served}", 2),
    Shape("an edit with 50 deletes", lambda _: "/edit/0", 1, reset_path="/refill/0"),
)


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    if not setup.has_servers or not setup.installed("django"):
        return

    installed = setup.installed(*PEERS)
    names = [THIS, *(peer for peer in PEERS if peer in installed)]
    if CACHEX in installed:
        names.append(TRACKING)

    for shape in SHAPES:
        yield Experiment(f"whole request, {shape.name}", partial(_measure, shape, names, SHAPE_SECONDS * setup.scale))


class Site:
    """One side, and its samples in seconds per request."""

    def __init__(self, servers: list[loopback.Server], workers: Workers) -> None:
        self.servers = servers
        self.workers = workers
        self.cookies = [""] * VISITORS
        self.latencies: list[float] = []
        self.client_cpu: list[float] = []
        self.server_cpu: list[float] = []

    def serve(self, number: int, path: str) -> float:
        """Serve the request with this number, and return its seconds."""
        visitor = number % VISITORS
        worker = Workers([self.workers.pipes[number % WORKERS]])
        [(seconds, self.cookies[visitor])] = worker.ask("serve", path, self.cookies[visitor])
        return float(seconds)

    def turn(self, shape: Shape) -> None:
        """Serve the requests of one turn, and keep their samples."""
        numbers = range(len(self.latencies), len(self.latencies) + shape.requests_per_turn)
        client_before = sum(self.workers.ask("cpu_seconds"))
        server_before = sum(map(cpu_seconds, self.servers))

        self.latencies += [self.serve(number, shape.path(number)) for number in numbers]
        time.sleep(LAST_PUSHES_SECONDS)

        self.server_cpu.append((sum(map(cpu_seconds, self.servers)) - server_before) / len(numbers))
        self.client_cpu.append((sum(self.workers.ask("cpu_seconds")) - client_before) / len(numbers))
        if shape.reset_path:
            self.serve(numbers[-1], shape.reset_path)


@contextlib.contextmanager
def _site(name: str, server: loopback.Server, url: str) -> Iterator[Site]:
    settings = {
        "BACKEND": CLASSES[name],
        "LOCATION": url,
        "OPTIONS": {"tracking": True} if name == TRACKING else {},
    }
    with started(partial(Worker, settings), WORKERS) as workers:
        site = Site([server], workers)
        # The last worker stores the entries, so the first request meets a worker that has never connected.
        site.serve(WORKERS - 1, "/store/0")
        yield site
        assert name != THIS or not any(workers.ask("failures")), "calls failed"


def warm_median(samples: list[float]) -> float:
    """Return the median without the first sample of each worker. The start has its own figures."""
    return statistics.median(samples[WORKERS:])


def _measure(shape: Shape, names: list[str], seconds: float) -> Iterator[Result]:
    round_trips: list[float] = []
    early_requests = 0

    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(new_server()) for _ in names]
        network = stack.enter_context(network_to(servers, ROUND_TRIP_SECONDS))
        sites = {
            name: stack.enter_context(_site(name, server, url))
            for name, server, url in zip(names, servers, network.urls, strict=True)
        }

        began = time.monotonic()
        while len(round_trips) < WORKERS + ROUNDS_MIN or time.monotonic() < began + seconds:
            if time.monotonic() < began + FIRST_SECONDS:
                early_requests += shape.requests_per_turn
            for name in random.sample(names, len(names)):
                sites[name].turn(shape)
            round_trips.append(network.round_trip_seconds(PINGS_PER_ROUND))

    def result(label: str, summary: Callable[[Site], float], target: Target | None = None) -> Result:
        figures = {name: summary(site) * 1e3 for name, site in sites.items()}
        return compared(f"{label}, ms", figures, target)

    def latency(site: Site) -> float:
        return warm_median(site.latencies)

    yield result("latency", latency, ratio_max(1.0, REDIS))
    if shape.vcache_ratio_max:
        yield result("latency", latency, ratio_max(shape.vcache_ratio_max, VCACHE))
    yield result("client CPU", lambda site: warm_median(site.client_cpu))
    yield result("server CPU", lambda site: warm_median(site.server_cpu))
    yield result("first request", lambda site: site.latencies[0])
    yield result(f"mean of the first {FIRST_SECONDS} s", lambda site: statistics.mean(site.latencies[:early_requests]))
    yield figure("measured round trip, ms", statistics.median(round_trips) * 1e3)
