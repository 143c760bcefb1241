"""Rows for what Django's writes cost, in time and in server CPU, beside the floors of `write_floor.py`.

Each side has its own server. A write costs more while a near cache listens, because the server also pushes its
invalidation. By default, a process stops listening to keys that it only writes. So each write is measured both ways.
"""

import contextlib
import statistics
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from distributed_consistent_cache._cli import loopback

from .django_backends import MANY, REDIS, VCACHE, new_keys, open_backend
from .rows import ROUNDS_MIN, THIS, Experiment, Result, Rows, compared, interleaved, ratio_max, seconds_of
from .setup import Setup, cpu_seconds, new_server
from .values import RECORD
from .write_floor import Floor, floor_on, has_msetex, listener_on

FLOOR: Final = "floor"
LISTENING: Final = "listening"
SETTLED: Final = "settled"
FULL: Final = "settled, full server"
STATES: Final = (LISTENING, SETTLED, FULL)
SETTLE_SECONDS: Final = 6
MEASURED_SECONDS: Final = 3
SERVER_CPU_RATIO_MAX: Final = 1.6
OLD_RECORD: Final = RECORD | {"a": 0}
FILL_SCRIPT: Final = "for n = 1, 100000 do redis.call('SET', 'old:' .. n, string.rep('x', 200)) end return 0"


@dataclass(frozen=True)
class Write:
    """A call, which gets a backend and a new key that has a value."""

    name: str
    call: Callable[[Any, str], object]
    peer: str
    time_ratio_max: float
    # Whether a backend shows the effect of the calls on these keys.
    is_applied: Callable[[Any, list[str]], bool]
    calls_per_turn: int = 100


def _are_stored(cache: Any, keys: list[str]) -> bool:
    return bool(cache.get_many(keys) == dict.fromkeys(keys, RECORD))


def _are_counted(cache: Any, keys: list[str]) -> bool:
    return bool(cache.get("counter") == len(keys))


def _are_deleted(cache: Any, keys: list[str]) -> bool:
    return not cache.get_many(keys)


def _is_batch_stored(cache: Any, _keys: list[str]) -> bool:
    return _are_stored(cache, list(MANY))


WRITES: Final = (
    Write("`set`", lambda cache, key: cache.set(key, RECORD), REDIS, 0.95, _are_stored),
    Write("`incr`", lambda cache, _: cache.incr("counter"), REDIS, 0.95, _are_counted),
    Write("`delete`", lambda cache, key: cache.delete(key), REDIS, 1.0, _are_deleted),
    Write("`set_many`", lambda cache, _: cache.set_many(MANY), VCACHE, 1.5, _is_batch_stored, calls_per_turn=10),
)


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    if not setup.has_servers or not setup.installed("django"):
        return

    for write in WRITES:
        names = [THIS, *setup.installed(REDIS, write.peer)]
        for state in STATES:
            yield Experiment(f"cost of {write.name}, {state}", partial(_measure, write, state, names, setup.scale))


class _Side:
    """A backend or a floor. A turn returns the microseconds of a call, and records the server's."""

    def __init__(self, server: loopback.Server, cache: Any, after_turn: Callable[[], None] = lambda: None) -> None:
        self.server = server
        self.cache = cache
        self.after_turn = after_turn
        self.server_us: list[float] = []
        self.last_keys: list[str] = []

    def turn(self, write: Write) -> float:
        keys = new_keys(write.calls_per_turn)
        self._prepare(lambda: self.cache.set_many({"counter": 0} | dict.fromkeys(keys, OLD_RECORD)))()
        run = self._prepare(lambda: [write.call(self.cache, key) for key in keys])

        before = cpu_seconds(self.server)
        seconds = seconds_of(run)
        self.server_us.append((cpu_seconds(self.server) - before) / len(keys) * 1e6)

        self.last_keys = keys
        self.after_turn()
        return seconds / len(keys) * 1e6

    def _prepare(self, calls: Callable[[], object]) -> Callable[[], object]:
        """Return the part of these calls that counts."""
        if not isinstance(self.cache, Floor):
            return calls
        calls()
        return self.cache.send


@contextlib.contextmanager
def _backend_side(name: str, state: str) -> Iterator[_Side]:
    with new_server() as server:
        cache = open_backend(name, server.url, prefix="cost", is_adaptive=state != LISTENING)
        with cache.cache if name == THIS else contextlib.nullcontext():
            if state == FULL:
                server.command(f'EVAL "{FILL_SCRIPT}" 0')
                server.command(f"CONFIG SET maxmemory {server.info('used_memory')}")
            yield _Side(server, cache)

        assert name != THIS or not cache.failures, f"calls failed: {cache.failures}"
        assert state != FULL or server.info("evicted_keys") != "0", "the server was not full"


@contextlib.contextmanager
def _floor_side(server: loopback.Server, state: str) -> Iterator[_Side]:
    listener = listener_on(server) if state == LISTENING else contextlib.nullcontext(lambda: None)
    with floor_on(server) as floor, listener as discard_pushes:
        yield _Side(server, floor, discard_pushes)


def _measure(write: Write, state: str, names: list[str], scale: float) -> Iterator[Result]:
    with contextlib.ExitStack() as stack:
        sides = {name: stack.enter_context(_backend_side(name, state)) for name in names}
        # On a full server, deletes store fewer records than their floor does.
        if state != FULL and has_msetex(server := stack.enter_context(new_server())):
            sides[FLOOR] = stack.enter_context(_floor_side(server, state))

        turns = {name: partial(side.turn, write) for name, side in sides.items()}
        interleaved(turns, 1, 0 if state == LISTENING else SETTLE_SECONDS * scale)
        times = interleaved(turns, ROUNDS_MIN, MEASURED_SECONDS * scale)

        for name in names:
            # A full server may have evicted any key.
            assert state == FULL or write.is_applied(sides[name].cache, sides[name].last_keys), f"{name} lost writes"

    time_us = {name: statistics.median(figures) for name, figures in times.items()}
    server_us = {name: statistics.median(side.server_us[-len(times[name]) :]) for name, side in sides.items()}
    yield compared("time", time_us, ratio_max(write.time_ratio_max, write.peer))
    yield compared("server CPU", server_us, ratio_max(SERVER_CPU_RATIO_MAX, REDIS))
