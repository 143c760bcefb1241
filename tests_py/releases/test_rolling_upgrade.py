"""A Django site under load is upgraded one worker at a time, and rolled back: no logout, no error and no stale page."""

import contextlib
import itertools
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from support import outside
from support.helpers import wait_until
from support.servers import listens

from .builds import MARKS, NEW, OLD, environment

pytestmark = [*MARKS, outside.needs("gunicorn")]

PRODUCTS, VISITORS = range(3), 3
# Between a visitor's pages. Without it, the load would slow the start of each worker.
PAUSE_SECONDS = 0.02
# The builds of two workers. Each step replaces one.
STEPS = [(OLD, OLD), (NEW, OLD), (NEW, NEW), (NEW, OLD), (OLD, OLD)]


class Gunicorn:
    """A worker behind the load balancer."""

    def __init__(self, build, path, variables):
        self.build, self._path = build, path
        options = ["--threads", "4", "--bind", f"unix:{path}", "--no-control-socket", "--log-level", "error"]
        command = [sys.executable, "-m", "gunicorn", *options, "--keep-alive", "0", "releases.site_app"]
        self._process = subprocess.Popen(command, env=environment(build, **variables))
        self._transport = httpx.HTTPTransport(uds=str(path))
        self.requests = 0

    def wait_until_ready(self):
        wait_until(lambda: listens(self._path), seconds=90)
        client = httpx.Client(transport=self._transport, timeout=90)
        assert Path(client.get("http://site/build").json()["file"]).is_relative_to(self.build)

    def handle(self, request):
        response = self._transport.handle_request(request)
        response.read()
        return response

    def stop(self):
        self._process.terminate()
        self._process.wait()
        self._transport.close()


class Balancer(httpx.BaseTransport):
    """Sends each request to the next worker, or to the one that it names."""

    def __init__(self, workers):
        self.workers, self._turns, self._lock = workers, itertools.count(), threading.Lock()

    def handle_request(self, request):
        with self._lock:
            worker = self.workers[int(request.headers.get("Worker", next(self._turns))) % len(self.workers)]
            worker.requests += 1
        try:
            return worker.handle(request)
        finally:
            with self._lock:
                worker.requests -= 1

    def replace(self, place, worker):
        worker.wait_until_ready()
        with self._lock:
            previous, self.workers[place] = self.workers[place], worker
        wait_until(lambda: previous.requests == 0)
        previous.stop()


@pytest.fixture
def start_worker(start_server, tmp_path):
    server, numbers, database = start_server(), itertools.count(), tmp_path / "shop.sqlite"
    with contextlib.closing(sqlite3.connect(database)) as connection, connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("CREATE TABLE products (id, price)")
        connection.executemany("INSERT INTO products VALUES (?, 0)", zip(PRODUCTS))
    variables = {"CACHE_URL": server.url, "DATABASE": str(database)}
    with contextlib.ExitStack() as stack:

        def start(build):
            worker = Gunicorn(build, Path(f"{server.socket}-{next(numbers)}"), variables)
            stack.callback(worker.stop)
            return worker

        yield start


def test_site_is_upgraded_under_load_and_rolled_back(start_worker):
    balancer = Balancer([start_worker(build) for build in STEPS[0]])
    for worker in balancer.workers:
        worker.wait_until_ready()
    # The price of each product that every worker has shown. No later page may show an earlier one.
    shown, prices = dict.fromkeys(PRODUCTS, 0), itertools.count(1)
    views, is_over = [], threading.Event()

    def client(number):
        headers = {"X-Forwarded-For": f"192.0.2.{number}"}
        return httpx.Client(transport=balancer, base_url="http://site", headers=headers, timeout=90)

    def log_in(visitor, name):
        return visitor.post("/login", data={"user": name}).status_code

    def view(visitor, product, **headers):
        least = shown[product]
        page = visitor.get(f"/products/{product}", headers=headers).raise_for_status().json()
        views.append(page["views"])
        assert min(page["prices"]) >= least, "a stale page"
        return page

    def browse(number):
        visitor, name = client(number), f"visitor {number}"
        assert log_in(visitor, name) == 200
        for visits, product in enumerate(itertools.cycle(PRODUCTS), 1):
            page = view(visitor, product)
            assert (page.get("user"), page["visits"]) == (name, visits), "a lost session"
            if is_over.wait(PAUSE_SECONDS):
                break
        return visits

    def edit(product, place):
        price = next(prices)
        editor.post(f"/products/{product}/{price}", headers={"Worker": place}).raise_for_status()
        # The TTL is far longer than this wait, so a lost invalidation fails it.
        wait_until(lambda: all(view(editor, product, Worker=one)["prices"] == [price] * 3 for one in "01"))
        shown[product] = price

    editor, guesser = client(100), client(101)
    assert [log_in(guesser, "admin") for _ in range(4)] == [200, 200, 200, 429]
    with ThreadPoolExecutor(VISITORS) as pool:
        visitors = [pool.submit(browse, number) for number in range(VISITORS)]
        try:
            for builds in STEPS:
                for place, build in enumerate(builds):
                    if balancer.workers[place].build != build:
                        balancer.replace(place, start_worker(build))
                for place, product in itertools.product("01", PRODUCTS):
                    edit(product, place)
                for place in "01":
                    assert guesser.post("/login", headers={"Worker": place}).status_code == 429
        finally:
            is_over.set()
        assert all(visitor.result() > len(STEPS) for visitor in visitors)
    assert sorted(views) == list(range(1, len(views) + 1)), "a lost or repeated increment"
