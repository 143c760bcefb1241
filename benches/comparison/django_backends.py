"""Rows for Django's cache API: this backend and its peers, on one server over loopback TCP.

Each backend has its default options, so this one signs its values and has a near cache. There are two exceptions. For a
hot key, django-cachex also runs with tracking. Rows that read from the server turn the near cache off.
Each side of each row has its own key prefix, so that no side receives the invalidations of another.
"""

import asyncio
import contextlib
import importlib
import itertools
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Final

from .rows import THIS, Row, Rows, Sides, Target, Turn, ratio_max, seconds_of, timed
from .setup import Setup, new_server
from .values import PAGE, RECORD
from .write_floor import Floor, floor_on, has_msetex, listener_on

VCACHE: Final = "django-vcache"
CACHEX: Final = "django-cachex"
REDIS: Final = "django-redis"
# Not a default, but the only peer with a client-side cache.
TRACKING: Final = f"{CACHEX} with tracking"
PEERS: Final = (VCACHE, CACHEX, REDIS)
CLASSES: Final = {
    THIS: "distributed_consistent_cache.contrib.django.Cache",
    VCACHE: "django_vcache.backend.ValkeyCache",
    CACHEX: "django_cachex.cache.RedisCache",
    REDIS: "django_redis.cache.RedisCache",
    TRACKING: "django_cachex.cache.RedisCache",
}

MANY: Final = {f"many:{number}": RECORD for number in range(100)}
FLOOR_CALLS: Final = 20
TASKS: Final = 200
REQUESTS_PER_TASK: Final = 2

_numbers = itertools.count()


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    if not setup.has_servers:
        return

    server = setup.server
    installed = setup.installed(*PEERS)
    if CACHEX in installed:
        installed.add(TRACKING)

    def row(
        name: str, turn: Callable[[Any], Turn], target: Target | None, *peers: str, client_side: bool = True
    ) -> Row:
        chosen = installed.intersection(peers or PEERS)
        return Row(name, partial(sides, turn, chosen, server.url, client_side=client_side), target)

    def call(statement: str, prepare: str = "") -> Callable[[Any], Turn]:
        return partial(_timed_call, statement, prepare)

    fresh_keys = "keys = iter(new_keys(calls))"
    stored_keys = "stored = new_keys(calls); cache.set_many(dict.fromkeys(stored, RECORD)); keys = iter(stored)"
    get = call('assert cache.get("record")')
    yield row("Django `get`, hot key", get, None, *PEERS, TRACKING)
    yield row("Django `get` from the server", get, None, client_side=False)
    get_many = call("assert len(cache.get_many(keys)) == 100", "keys = list(MANY)")
    yield row("Django `get_many` of 100 from the server", get_many, ratio_max(1.0), client_side=False)
    yield row("Django `set`", call('cache.set("written", RECORD)'), ratio_max(0.95, REDIS))
    set_many = row("Django `set_many` of 100", call("assert not cache.set_many(MANY)"), ratio_max(1.5, VCACHE))
    yield _with_floor(set_many, lambda floor: floor.set_many({**MANY})) if has_msetex(server) else set_many
    add = row("Django `add`", call("assert cache.add(next(keys), RECORD)", fresh_keys), ratio_max(1.3, VCACHE))
    yield _with_floor(add, lambda floor: floor.add(new_keys(1)[0], RECORD))
    yield row("Django `incr`", call('cache.incr("counter")'), ratio_max(0.95, REDIS))
    yield row("Django `delete`", call("assert cache.delete(next(keys))", stored_keys), ratio_max(1.0, REDIS))
    yield row(
        "Django `get_or_set`, a miss",
        call("cache.get_or_set(next(keys), RECORD.copy)", fresh_keys),
        ratio_max(1.0, VCACHE),
    )
    with asyncio.Runner() as runner:
        yield row(f"Django mixed request, {TASKS} tasks", partial(_mixed_request, runner), ratio_max(1.0), VCACHE)


def new_keys(count: int) -> list[str]:
    """Return keys that have never been used."""
    return [f"new:{number}" for number in itertools.islice(_numbers, count)]


@contextlib.contextmanager
def sides(turn: Callable[[Any], Turn], peers: set[str], url: str, *, client_side: bool) -> Iterator[Sides]:
    """Open this backend and the peers, each with the entries that the rows read, and make a turn for each."""
    backends = {
        name: open_backend(name, url, prefix=f"{next(_numbers)}", client_side=client_side)
        for name in CLASSES
        if name == THIS or name in peers
    }
    try:
        for cache in backends.values():
            cache.set_many({"record": RECORD, "page": PAGE, "counter": 0, **MANY})
        yield {name: turn(cache) for name, cache in backends.items()}
        # This backend logs errors and goes on, and a failed call may be faster than a real one.
        assert not backends[THIS].failures, f"calls failed: {backends[THIS].failures}"
    finally:
        backends[THIS].cache.close()


def open_backend(name: str, url: str, *, prefix: str, client_side: bool = True, is_adaptive: bool = True) -> Any:
    """Return a backend, by its name in `CLASSES`."""
    settings = importlib.import_module("django.conf").settings
    if not settings.configured:
        settings.configure(SECRET_KEY="the secret key of a benchmark")
    parameters: dict[str, Any] = {"KEY_PREFIX": prefix}
    if name == THIS:
        parameters = {"OPTIONS": {"prefix": f"{prefix}:", **({} if client_side else {"near": None})}}
        if not is_adaptive:
            parameters["OPTIONS"]["near_adaptive"] = False
    elif name == TRACKING:
        parameters["OPTIONS"] = {"tracking": True}
    module, _, backend = CLASSES[name].rpartition(".")
    return getattr(importlib.import_module(module), backend)(url, parameters)


def _with_floor(row: Row, queue: Callable[[Floor], None]) -> Row:
    """Add a side that sends only the write's commands, to a server with one listener."""

    @contextlib.contextmanager
    def all_sides() -> Iterator[Sides]:
        def turn() -> float:
            discard_pushes()
            for _ in range(FLOOR_CALLS):
                queue(floor)
            return seconds_of(floor.send) / FLOOR_CALLS * 1e6

        with (
            row.sides() as others,
            new_server() as server,
            floor_on(server) as floor,
            listener_on(server) as discard_pushes,
        ):
            yield {**others, "floor": turn}

    return replace(row, sides=all_sides)


def _timed_call(statement: str, setup: str, cache: Any) -> Turn:
    return timed(statement, setup=setup, cache=cache, new_keys=new_keys, RECORD=RECORD, MANY=MANY)


def _mixed_request(runner: asyncio.Runner, cache: Any) -> Turn:
    """Microseconds of wall time per request, while all tasks run. They increment one shared counter."""
    five = list(MANY)[:5]

    async def task(own_key: str) -> None:
        for _ in range(REQUESTS_PER_TASK):
            assert await cache.aget("record")
            assert len(await cache.aget_many(five)) == len(five)
            assert await cache.aget("page")
            await cache.aset(own_key, RECORD)
            await cache.aincr("counter")

    async def turn() -> float:
        began = time.perf_counter()
        await asyncio.gather(*(task(f"task:{number}") for number in range(TASKS)))
        return (time.perf_counter() - began) / (TASKS * REQUESTS_PER_TASK) * 1e6

    return lambda: runner.run(turn())
