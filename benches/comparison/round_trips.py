"""Rows that count traffic: the round trips of a call, and the commands of an idle client.

A proxy delays each request, and a call's time in whole delays is its number of round trips. A pipeline therefore counts
once, and heartbeats do not count.
"""

import contextlib
import importlib
import statistics
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from distributed_consistent_cache import Cache
from distributed_consistent_cache._cli import loopback

from . import django_backends
from .clients import connect
from .django_backends import new_keys
from .proxy import delaying_proxy
from .rows import THIS, Experiment, Result, Row, Rows, Sides, Target, Turn, figure, seconds_of
from .setup import Setup, new_server
from .values import RECORD, SHORT

# Far above the work of a call and the lateness of the proxy's timers.
DELAY_SECONDS: Final = 0.025
CONNECT_DELAY_SECONDS: Final = 0.1
# Other load can only make a call slower, so the fastest of these counts.
ATTEMPTS: Final = 2
GREENLETS: Final = 100
GREENLET_DELAY_SECONDS: Final = 0.02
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
# Each call gets the key of a counter.
FLEET_CALLS: Final[dict[str, Callable[[Cache[Any], str], object]]] = {
    "`get`, a hit": lambda cache, key: cache.get_value(key),
    "`get`, a miss": lambda cache, _: cache.get_value(*new_keys(1)),
    "`set`": lambda cache, key: cache.set(key, RECORD),
    "`delete`": lambda cache, key: cache.delete(key),
    "`touch`": lambda cache, key: cache.touch(key, 300),
    "`incr`": lambda cache, key: cache.incr(key),
    "`add`": lambda cache, _: cache.add(new_keys(1)[0], RECORD),
    "`get_or_compute`, a miss": lambda cache, _: cache.get_or_compute(new_keys(1)[0], RECORD.copy, ttl=300),
}


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    if not setup.has_servers:
        return
    installed, server = setup.installed(django_backends.VCACHE), setup.server
    for name, (stored, call, count_max) in DJANGO_CALLS.items():
        sides = partial(_django, installed, server, stored, call)
        yield Row(f"round trips: Django {name}", sides, Target(count_max), rounds=1)
    yield Row("round trips: memoized miss", partial(_fill, server, 0), Target(2), rounds=1)
    yield Row("round trips: memoized miss, three new tags", partial(_fill, server, 3), Target(3), rounds=1)
    yield Experiment("round trips: connecting and a first `get`", _connecting)
    yield Experiment("round trips: fleet", _fleet)
    if setup.installed("gevent"):
        yield Experiment(f"round trips: {GREENLETS} greenlets get a key each", partial(_greenlets, server))
    yield Row(f"commands per second: idle client, {IDLE_KEYS:,} keys", _idle, rounds=1)


def _count(prepare: Callable[[], Callable[[], object]]) -> Turn:
    return lambda: min(seconds_of(prepare()) for _ in range(ATTEMPTS)) // DELAY_SECONDS


@contextlib.contextmanager
def _distant(server: loopback.Server) -> Iterator[str]:
    with delaying_proxy(server.port, DELAY_SECONDS) as port:
        yield f"redis://{loopback.HOST}:{port}"


@contextlib.contextmanager
def _django(
    peers: set[str], server: loopback.Server, stored: int, call: Callable[[Any, list[str]], object]
) -> Iterator[Sides]:
    def prepare(cache: Any) -> Callable[[], object]:
        if keys := new_keys(stored):
            cache.set_many(dict.fromkeys(keys, RECORD))
        return partial(call, cache, keys)

    with (
        _distant(server) as url,
        django_backends.sides(lambda cache: _count(partial(prepare, cache)), peers, url, client_side=True) as sides,
    ):
        yield sides


@contextlib.contextmanager
def _fill(server: loopback.Server, tags: int) -> Iterator[Sides]:
    with _distant(server) as url, connect(url, prefix="fill:") as cache:

        @cache.memoize(ttl=300, tags=lambda user: [f"{user}:{number}" for number in range(tags)])
        def report(user: str) -> str:
            return SHORT

        yield {THIS: _count(lambda: partial(report, *new_keys(1)))}


def _connecting() -> Iterator[Result]:
    def first_get(url: str) -> float:
        began = time.perf_counter()
        with connect(url) as cache:
            cache.get("key")
            # The proxy does not delay TCP's own handshake.
            return 1 + (time.perf_counter() - began) // CONNECT_DELAY_SECONDS

    with new_server() as server, delaying_proxy(server.port, CONNECT_DELAY_SECONDS) as port:
        server.command("ACL SETUSER app on >secret ~* +@all")
        for name, login in {"no login": "", "with a login": "app:secret@"}.items():
            url = f"redis://{login}{loopback.HOST}:{port}"
            yield figure(name, min(first_get(url) for _ in range(ATTEMPTS)), Target(4))


def _fleet() -> Iterator[Result]:
    def prepare(call: Callable[[Cache[Any], str], object]) -> Callable[[], object]:
        [key] = new_keys(1)
        cache.incr(key)
        return partial(call, cache, key)

    with contextlib.ExitStack() as stack:
        urls = [stack.enter_context(_distant(stack.enter_context(new_server()))) for _ in range(3)]
        cache = stack.enter_context(connect(urls, near=None))
        cache.sync()
        for name, call in FLEET_CALLS.items():
            yield figure(name, _count(partial(prepare, call))())


@contextlib.contextmanager
def _idle() -> Iterator[Sides]:
    def turn() -> float:
        before, began = int(server.info("total_commands_processed")), time.perf_counter()
        time.sleep(IDLE_SECONDS)
        # The first INFO is counted too.
        return (int(server.info("total_commands_processed")) - before - 1) / (time.perf_counter() - began)

    # The peers of earlier rows leave heartbeats running, so this row has its own server.
    with new_server() as server, connect(server.url, prefix="idle:") as cache:
        cache.put_many(dict.fromkeys(new_keys(IDLE_KEYS), SHORT))
        yield {THIS: turn}


def _greenlets(server: loopback.Server) -> Iterator[Result]:
    gevent = importlib.import_module("gevent")
    # Monkey-patching would have imported these.
    for name in ("gevent.socket", "gevent.lock"):
        importlib.import_module(name)
    gevent.sleep(0)
    items = {f"key:{number}": number for number in range(GREENLETS)}

    def get_all() -> None:
        greenlets = gevent.joinall([gevent.spawn(cache.get_value, key) for key in items])
        assert sorted(one.value for one in greenlets) == list(items.values())

    with (
        delaying_proxy(server.port, GREENLET_DELAY_SECONDS) as port,
        connect(f"redis://{loopback.HOST}:{port}", prefix="greenlets:", near=None) as cache,
    ):
        cache.put_many(items)
        trips = [seconds_of(get_all) / GREENLET_DELAY_SECONDS for _ in range(9)]
    yield figure("on a new connection", trips[0])
    yield figure("later", statistics.median(trips))
