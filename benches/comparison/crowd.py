"""Rows for 100 clients of one server: what their near caches cost where they do not pay, and give where they do.

The clients share one worker process, but each has its own connections, threads and near cache. Requests arrive at a
fixed rate, each at a random client. So the sides run at the same time, each with its own server.
"""

import contextlib
import random
import time
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from distributed_consistent_cache._cli import loopback

from .clients import connect
from .rows import Experiment, Result, Rows, Target, figure, ratio_max
from .setup import Setup, cpu_seconds, new_server
from .values import RECORD
from .workers import Workers, started

CLIENTS: Final = 100
REQUESTS_PER_SECOND: Final = 500
SESSIONS: Final = [f"session:{number}" for number in range(5_000)]
PAGES: Final = [f"page:{number}" for number in range(100)]
# With sessions, one request in this many also reads a page.
PAGE_EVERY: Final = 10
# With hot reads, each request reads this many pages, and one in `WRITE_EVERY` writes one: 5 a second.
PAGES_PER_REQUEST: Final = 40
WRITE_EVERY: Final = 100

FIRST_SECONDS: Final = 2
# A near cache has decided by then whether it pays.
SETTLE_SECONDS: Final = 8
SETTLED_SECONDS: Final = 10


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    if setup.has_servers:
        name = f"{CLIENTS} clients, {REQUESTS_PER_SECOND} session writes a second: server CPU per request"
        yield Experiment(name, partial(_sessions, setup.scale))
        yield Experiment(f"{CLIENTS} clients, hot reads and rare writes", partial(_hot_reads, setup.scale))


class Crowd:
    """The clients."""

    def __init__(self, url: str, options: dict[str, Any], number: int) -> None:
        self.caches, self.chance = [connect(url, **options) for _ in range(CLIENTS)], random.Random(number)
        self.caches[0].put_many(dict.fromkeys([*SESSIONS, *PAGES], RECORD))

    def _requests(self, seconds: float) -> Iterator[tuple[int, Any]]:
        began = time.monotonic()
        for number in range(max(1, round(seconds * REQUESTS_PER_SECOND))):
            time.sleep(max(0, began + number / REQUESTS_PER_SECOND - time.monotonic()))
            yield number, self.chance.choice(self.caches)

    def save_sessions(self, seconds: float) -> int:
        """Read and write a session in each request. Returns the number of requests."""
        for number, cache in self._requests(seconds):
            key = self.chance.choice(SESSIONS)
            assert cache.put(key, cache.get_value(key))
            if number % PAGE_EVERY == 0:
                assert cache.get_value(self.chance.choice(PAGES)) == RECORD
        return number + 1

    def read_pages(self, seconds: float) -> float:
        """Read pages in each request, and rarely write one. Returns the share of near hits."""

        def near_hits() -> int:
            return sum(near.hits for cache in self.caches if (near := cache.stats().near))

        before = near_hits()
        for number, cache in self._requests(seconds):
            for key in self.chance.choices(PAGES, k=PAGES_PER_REQUEST):
                assert cache.get_value(key) == RECORD
            if number % WRITE_EVERY == 0:
                assert cache.put(self.chance.choice(PAGES), RECORD)
        return (near_hits() - before) / ((number + 1) * PAGES_PER_REQUEST)


@contextlib.contextmanager
def _crowd(**options: Any) -> Iterator[tuple[loopback.Server, Workers]]:
    with new_server() as server, started(partial(Crowd, server.url, options), 1) as workers:
        yield server, workers


def _sessions(scale: float) -> Iterator[Result]:
    def period(name: str, seconds: float, target: Target | None = None) -> Result:
        before = cpu_seconds(server)
        plain_before = cpu_seconds(plain_server)
        requests, _ = both.ask("save_sessions", seconds * scale)

        cpu_us = (cpu_seconds(server) - before) / requests * 1e6
        plain_cpu_us = (cpu_seconds(plain_server) - plain_before) / requests * 1e6
        return Result(name, cpu_us, {"`near=None`": plain_cpu_us}, target)

    with _crowd() as (server, workers), _crowd(near=None) as (plain_server, plain_workers):
        both = Workers([*workers.pipes, *plain_workers.pipes])
        # This returns once all clients have connected.
        both.ask("save_sessions", 0)

        yield period("first seconds", FIRST_SECONDS)
        both.ask("save_sessions", (SETTLE_SECONDS - FIRST_SECONDS) * scale)
        yield period("settled", SETTLED_SECONDS, ratio_max(1.3))


def _hot_reads(scale: float) -> Iterator[Result]:
    with _crowd() as (_, workers):
        [first] = workers.ask("read_pages", FIRST_SECONDS * scale)
        workers.ask("read_pages", (SETTLE_SECONDS - FIRST_SECONDS) * scale)
        [settled] = workers.ask("read_pages", SETTLED_SECONDS * scale)

    yield figure("percent near hits, first seconds", 100 * first)
    yield figure("percent near hits, settled", 100 * settled, Target(95, is_minimum=True))
