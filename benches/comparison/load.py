"""Rows for one server: the throughput of threads and processes, and the bytes of an entry.

The row without a near cache uses loopback TCP, because valkey-glide has nothing else. The others use a Unix socket.
"""

import contextlib
import importlib
import itertools
import multiprocessing
import shutil
from collections.abc import Iterator
from functools import partial
from multiprocessing.connection import Connection
from typing import Final

from distributed_consistent_cache import Cache
from distributed_consistent_cache._cli import loopback

from . import clients
from .rows import THIS, Experiment, Result, Row, Rows, Sides
from .setup import Setup, new_server, unix_url
from .values import RECORD, names
from .workload import calls_per_second, zipf_keys

# What an entry takes in the near cache.
NEAR_ENTRY_BYTES: Final = 200
NEAR_BYTES_MIN: Final = 1 << 16
PROCESSES: Final = 4
# A peer fails to unpickle a miss, but this cache would only be faster.
MISS: Final = (None, -1)
PYLIBMC: Final = "pylibmc over a Unix socket"
UNCACHED: Final = "redis-py without a client-side cache"


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    if not setup.has_servers or not setup.installed("redis"):
        return
    row, keys = partial(Row, rounds=setup.scaled(5), is_rate=True), setup.scaled(100_000)
    yield row("calls per second: 64 threads, 95 % reads, no near cache", partial(_without_near_cache, setup))
    skewed = f"near cache for a tenth of {keys:,} skewed keys"
    for threads in (1, 8, 64):
        yield row(f"calls per second: {threads} threads, {skewed}", partial(_threads, keys, threads, setup.scale))
    yield row(f"calls per second: {PROCESSES} processes, {skewed}", partial(_processes, keys, setup.scale))
    yield Experiment("bytes per entry", partial(_bytes_per_entry, setup.scaled(10_000)))


@contextlib.contextmanager
def _filled_server(count: int) -> Iterator[loopback.Server]:
    with new_server() as server:
        with clients.connect(server.url, near=None) as cache:
            cache.put_many(dict.fromkeys(names(count), RECORD))
        clients.fill_redis_py(server, names(count))
        yield server


@contextlib.contextmanager
def _without_near_cache(setup: Setup) -> Iterator[Sides]:
    keys = names(1000)
    with _filled_server(len(keys)) as server, contextlib.ExitStack() as stack:
        sides = {
            THIS: clients.this(stack.enter_context(clients.connect(server.url, near=None))),
            "redis-py": clients.pickling(stack.enter_context(clients.redis_py(server.url))),
        }
        if setup.installed("valkey-glide-sync"):
            glide = importlib.import_module("glide_sync")
            client = glide.GlideClient.create(clients.glide_settings(glide, server))
            stack.callback(client.close)
            sides["valkey-glide"] = clients.pickling(client)
        if not shutil.which("memcached"):
            setup.missing.add("memcached")
        elif setup.installed("pylibmc"):
            sides[PYLIBMC] = clients.pylibmc(stack)
            for key in keys:
                sides[PYLIBMC].put(key)
        assert sides[THIS].get(keys[0]) != MISS
        yield {name: partial(calls_per_second, client, keys, 64, setup.scale) for name, client in sides.items()}


@contextlib.contextmanager
def _skewed(url: str, count: int, threads: int, seconds: float, seed: int = 1) -> Iterator[Sides]:
    keys, near = zipf_keys(count, seed), max(count // 10 * NEAR_ENTRY_BYTES, NEAR_BYTES_MIN)
    with clients.connect(url, near=near) as cache, clients.redis_py(url) as theirs:
        sides = {THIS: clients.this(cache), UNCACHED: clients.pickling(theirs)}
        assert sides[THIS].get(keys[0]) != MISS
        yield {name: partial(calls_per_second, client, keys, threads, seconds) for name, client in sides.items()}


@contextlib.contextmanager
def _threads(count: int, threads: int, seconds: float) -> Iterator[Sides]:
    with _filled_server(count) as server, _skewed(unix_url(server), count, threads, seconds) as sides:
        yield sides


def _serve_turns(url: str, count: int, seconds: float, seed: int, pipe: Connection) -> None:
    with _skewed(url, count, 1, seconds, seed) as sides:
        while name := pipe.recv():
            pipe.send(sides[name]())


@contextlib.contextmanager
def _processes(count: int, seconds: float) -> Iterator[Sides]:
    spawn = multiprocessing.get_context("spawn")
    pipes, far_ends = zip(*(spawn.Pipe() for _ in range(PROCESSES)), strict=True)

    def turn(name: str) -> float:
        for pipe in pipes:
            pipe.send(name)
        return float(sum(pipe.recv() for pipe in pipes))

    with _filled_server(count) as server, contextlib.ExitStack() as stack:
        for seed, (pipe, far_end) in enumerate(zip(pipes, far_ends, strict=True)):
            worker = spawn.Process(target=_serve_turns, args=(unix_url(server), count, seconds, seed, far_end))
            worker.start()
            far_end.close()
            stack.callback(worker.join)
            stack.callback(pipe.send, None)
        yield {name: partial(turn, name) for name in (THIS, UNCACHED)}


def _bytes_per_entry(count: int) -> Iterator[Result]:
    """Both sides store the same pickles under the same key names."""
    keys = [f"key {number:06}" for number in range(count)]

    def measure(side: str) -> list[float]:
        with (
            new_server() as server,
            Cache.connect(unix_url(server), prefix="", compression=None, near=None, timeout=20) as cache,
            clients.redis_py(unix_url(server)) as theirs,
        ):

            def traffic() -> int:
                return int(server.info("total_net_input_bytes")) + int(server.info("total_net_output_bytes"))

            client = clients.this(cache) if side == THIS else clients.pickling(theirs)
            # Connections and scripts take memory too.
            client.put("warm-up")
            memory, totals = int(server.info("used_memory")), [traffic()]
            cache.put_many(dict.fromkeys(keys, RECORD)) if side == THIS else clients.fill_redis_py(server, keys)
            memory = int(server.info("used_memory")) - memory
            totals.append(traffic())
            for call in client:
                for key in keys:
                    call(key)
                totals.append(traffic())
        return [total / count for total in (memory, *(after - before for before, after in itertools.pairwise(totals)))]

    figures = ("server memory", "`put_many` on the wire", "`get` on the wire", "`put` on the wire")
    for name, ours, theirs in zip(figures, measure(THIS), measure("redis-py"), strict=True):
        yield Result(name, ours, {"redis-py": theirs})
