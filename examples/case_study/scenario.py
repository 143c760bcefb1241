"""Runs the shop under steady traffic, through a series of edits and a server's death, and records every request.

All times are from `time.monotonic`, which the processes of one host share.
"""

import json
import multiprocessing
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from threading import Barrier
from wsgiref.util import setup_testing_defaults

from flask import Flask
from shop import Database, NoCache, PlainRedis, Prices, ThisCache, create_app
from werkzeug.test import run_wsgi_app

PRODUCTS = 200
WORKERS = 2
THREADS = 32
REQUESTS_PER_SECOND = 300
EDITS_PER_SECOND = 50
STARTUP_SECONDS_MAX = 120


@dataclass(frozen=True)
class Timeline:
    """When each phase begins, in seconds."""

    edits: float = 1
    edits_end: float = 3
    death: float = 4
    restart: float = 8
    end: float = 10


@dataclass(frozen=True)
class Setup:
    name: str
    prices: type[Prices]
    servers: int


SETUPS = [
    Setup("no cache", NoCache, servers=0),
    Setup("plain Redis", PlainRedis, servers=1),
    Setup("this, one server", ThisCache, servers=1),
    Setup("this, three servers", ThisCache, servers=3),
]


@dataclass(frozen=True)
class Request:
    product: int
    # None if the request failed.
    price: int | None
    due: float
    ended: float


@dataclass(frozen=True)
class Run:
    """What happened to one setup. Each edit raises a price, so a lower price is an older one."""

    started: float
    views: list[Request]
    edits: list[Request]
    query_times: list[float]


def server_program() -> str | None:
    """Find a server in this environment, where `make demo` links the one that it unpacked, or on the PATH."""
    path = os.pathsep.join([f"{sys.prefix}/bin", *os.get_exec_path()])
    return shutil.which("valkey-server", path=path) or shutil.which("redis-server", path=path)


class Server:
    """A Valkey or Redis process on a Unix socket, without persistence."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.url = f"unix://{path}"
        self.start()

    def start(self) -> None:
        address = ["--port", "0", "--unixsocket", self._path]
        memory = ["--save", "", "--maxmemory", "256mb", "--maxmemory-policy", "allkeys-lru"]
        command = [server_program(), *address, *memory]
        self._process = subprocess.Popen(command, cwd=self._path.parent, stdout=subprocess.DEVNULL)

        while not self._is_listening():
            if self._process.poll() is not None:
                raise RuntimeError(f"the server did not start: {command}")
            time.sleep(0.01)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def _is_listening(self) -> bool:
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(str(self._path)) == 0


def run_all(timeline: Timeline) -> dict[str, Run]:
    """Run each setup in turn, on the same worker processes."""
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(WORKERS, mp_context=context) as pool:
        ready = manager.Barrier(WORKERS + 1, timeout=STARTUP_SECONDS_MAX)
        return {setup.name: run(setup, timeline, pool, ready) for setup in SETUPS}


def run(setup: Setup, timeline: Timeline, pool: ProcessPoolExecutor, ready: Barrier) -> Run:
    """Start the servers and the workers, and play the timeline. This process is the editor."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        database = Database(folder / "shop.db")
        database.create(PRODUCTS)

        servers = []
        for number in range(setup.servers):
            servers.append(Server(folder / f"server-{number}"))
            stack.callback(servers[-1].kill)
        urls = [server.url for server in servers]
        prices = stack.enter_context(closing(setup.prices(database, urls)))

        workers = [pool.submit(work, setup, database, urls, timeline, ready, seed) for seed in range(WORKERS)]
        ready.wait()
        started = time.monotonic()

        edits = edit_prices(create_app(database, prices), started, timeline)
        if servers:
            sleep_until(started + timeline.death)
            servers[0].kill()
            sleep_until(started + timeline.restart)
            servers[0].start()

        results = [worker.result() for worker in workers]

    views = [view for worker_views, _ in results for view in worker_views]
    query_times = [query_time for _, worker_times in results for query_time in worker_times]
    return Run(started, views, edits, query_times)


def work(
    setup: Setup, database: Database, urls: list[str], timeline: Timeline, ready: Barrier, seed: int
) -> tuple[list[Request], list[float]]:
    """Be one worker: warm the cache, then serve requests that arrive at random times. Also return the query times."""
    rng = random.Random(seed)
    count = round(timeline.end * REQUESTS_PER_SECOND / WORKERS)
    arrivals = sorted(rng.uniform(0, timeline.end) for _ in range(count))

    with closing(setup.prices(database, urls)) as prices, ThreadPoolExecutor(THREADS) as threads:
        app = create_app(database, prices)
        list(threads.map(prices.price, range(PRODUCTS)))
        database.query_times.clear()
        ready.wait()
        started = time.monotonic()

        views = []
        for arrival, product in zip(arrivals, popular_products(rng, count), strict=True):
            sleep_until(started + arrival)
            views.append(threads.submit(send, app, "GET", f"/products/{product}", product, started + arrival))
        return [view.result() for view in views], database.query_times


def edit_prices(app: Flask, started: float, timeline: Timeline) -> list[Request]:
    count = round((timeline.edits_end - timeline.edits) * EDITS_PER_SECOND)
    edits = []
    for number, product in enumerate(popular_products(random.Random("editor"), count)):
        due = started + timeline.edits + number / EDITS_PER_SECOND
        sleep_until(due)
        edits.append(send(app, "PUT", f"/products/{product}/price/{number + 1}", product, due))
    return edits


def send(app: Flask, method: str, path: str, product: int, due: float) -> Request:
    """Call the app as a WSGI server would. Flask's test client would take more time than the app."""
    environ = {"REQUEST_METHOD": method, "PATH_INFO": path}
    setup_testing_defaults(environ)
    body, status, _ = run_wsgi_app(app, environ, buffered=True)

    price = json.loads(b"".join(body))["price"] if status == "200 OK" else None
    return Request(product, price, due, time.monotonic())


def popular_products(rng: random.Random, count: int) -> list[int]:
    """Draw products by Zipf's distribution."""
    return rng.choices(range(PRODUCTS), [1 / rank for rank in range(1, PRODUCTS + 1)], k=count)


def sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))
