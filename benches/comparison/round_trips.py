"""Rows that count traffic: the round trips of a call, and the commands of an idle client.

A proxy delays each request, and a call's time in whole delays is its number of round trips. A pipeline therefore counts
once, and heartbeats do not count.
"""

import contextlib
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from distributed_consistent_cache import Cache
from distributed_consistent_cache._cli import loopback
from distributed_consistent_cache._local import program
from proxy import delaying_proxy

from . import django_backends
from .django_backends import new_keys
from .rows import THIS, Row, Sides, Turn
from .values import RECORD, SHORT, SIGNING_KEY

# Far above the work of a call and the lateness of the proxy's timers.
DELAY_SECONDS: Final = 0.025
# Other load can only make a call slower, so the fastest of these counts.
ATTEMPTS: Final = 2
IDLE_KEYS: Final = 20_000
IDLE_SECONDS: Final = 2.0

# For each call: how many stored keys it needs, the call with those keys, and its target.
DJANGO_CALLS: Final[dict[str, tuple[int, Callable[[Any, list[str]], object], int]]] = {
    "`get`": (0, lambda cache, _: cache.get(*new_keys(1)), 1),
    "`set`": (0, lambda cache, _: cache.set("written", RECORD), 1),
    "`add`": (0, lambda cache, _: cache.add(*new_keys(1), RECORD), 1),
    "`incr`": (0, lambda cache, _: cache.incr("counter"), 1),
    "`touch`": (0, lambda cache, _: cache.touch("record", 300), 1),
    "`delete`": (1, lambda cache, keys: cache.delete(*keys), 1),
    "`delete_many` of 50": (50, lambda cache, keys: cache.delete_many(keys), 1),
    "`get_or_set`, a miss": (0, lambda cache, _: cache.get_or_set(*new_keys(1), RECORD.copy), 2),
}


def rows(installed: set[str], server: loopback.Server) -> Iterator[Row]:
    """Return the rows."""
    for name, (stored, call, count_max) in DJANGO_CALLS.items():
        sides = partial(_django, installed, server, stored, call)
        yield Row(f"round trips: Django {name}", sides, count_max=count_max, rounds=1)
    yield Row("round trips: memoized miss", partial(_fill, server, 0), count_max=2, rounds=1)
    yield Row("round trips: memoized miss, three new tags", partial(_fill, server, 3), count_max=3, rounds=1)
    yield Row(f"commands per second: idle client, {IDLE_KEYS:,} keys", partial(_idle, server.folder / "idle"), rounds=1)


def _count(prepare: Callable[[], Callable[[], object]]) -> Turn:
    def attempt() -> float:
        call = prepare()
        began = time.perf_counter()
        call()
        return (time.perf_counter() - began) // DELAY_SECONDS

    return lambda: min(attempt() for _ in range(ATTEMPTS))


@contextlib.contextmanager
def _distant(server: loopback.Server) -> Iterator[str]:
    with delaying_proxy(server.port, DELAY_SECONDS) as port:
        yield f"redis://{loopback.HOST}:{port}"


@contextlib.contextmanager
def _django(
    installed: set[str], server: loopback.Server, stored: int, call: Callable[[Any, list[str]], object]
) -> Iterator[Sides]:
    def prepare(cache: Any) -> Callable[[], object]:
        if keys := new_keys(stored):
            cache.set_many(dict.fromkeys(keys, RECORD))
        return partial(call, cache, keys)

    peers = installed & {django_backends.VCACHE}
    with (
        _distant(server) as url,
        django_backends.sides(lambda cache: _count(partial(prepare, cache)), peers, url, client_side=True) as sides,
    ):
        yield sides


@contextlib.contextmanager
def _fill(server: loopback.Server, tags: int) -> Iterator[Sides]:
    with _distant(server) as url, _connect(url, "fill:") as cache:

        @cache.memoize(ttl=300, tags=lambda user: [f"{user}:{number}" for number in range(tags)])
        def report(user: str) -> str:
            return SHORT

        yield {THIS: _count(lambda: partial(report, *new_keys(1)))}


@contextlib.contextmanager
def _idle(folder: Path) -> Iterator[Sides]:
    def turn() -> float:
        before, began = int(server.info("total_commands_processed")), time.perf_counter()
        time.sleep(IDLE_SECONDS)
        # The first INFO is counted too.
        return (int(server.info("total_commands_processed")) - before - 1) / (time.perf_counter() - began)

    # The peers of earlier rows leave heartbeats running, so this row has its own server.
    with loopback.server(str(program()), folder) as server, _connect(server.url, "idle:") as cache:
        cache.put_many(dict.fromkeys(new_keys(IDLE_KEYS), SHORT))
        yield {THIS: turn}


def _connect(url: str, prefix: str) -> Cache[Any]:
    return Cache.connect(url, prefix=prefix, signing_key=SIGNING_KEY, timeout=20)
