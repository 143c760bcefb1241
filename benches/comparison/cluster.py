"""Rows for a single server and a Cluster of three shards over loopback TCP, compared with redis-py.

The near cache is off, so every get reaches a server. This cache signs and verifies every value, and redis-py does not.
"""

import contextlib
import functools
import importlib
import itertools
import pickle
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from distributed_consistent_cache._cli import loopback
from distributed_consistent_cache._local import program

from .clients import connect, pickling, redis_py, this
from .proxy import delaying_proxy
from .rows import THIS, Row, Rows, Sides, Target, Turn, ratio_max, seconds_of, timed
from .setup import Setup, new_folder, new_server
from .values import RECORD, names

KEYS: Final = names(100)
CALLS: Final = {"`get`": "get(next(keys))", "`put`": "put(next(keys))", "`get_many` of 100": "get_many(KEYS)"}
# The round-trip time through a proxy: long enough that the work of a call hardly counts.
DELAY_SECONDS: Final = 0.1
# Nodes exchange their addresses every half of this.
NODE_TIMEOUT_MS: Final = 5000


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    if not setup.has_servers or not setup.installed("redis"):
        return
    shared = functools.cache(lambda: setup.enter_context(_cluster()))
    for name, call in CALLS.items():
        yield Row(f"{name}, single server", partial(_on_one_server, setup, call))
        yield Row(f"{name}, Cluster", partial(_on_cluster, shared, call), ratio_max(0.5) if name == "`get`" else None)
    yield Row("`get`, Cluster compared with a single server", partial(_routing, setup, shared), ratio_max(1.1))
    yield Row("round trips: `get_many` of 100, Cluster", _round_trips, Target(1), rounds=5)
    keys = setup.scaled(1_000_000)
    yield Row(f"`connect` and the first `get`, {keys:,} keys", partial(_connect, keys), rounds=setup.scaled(60))


@contextlib.contextmanager
def _cluster() -> Iterator[loopback.Cluster]:
    options = ("--cluster-node-timeout", str(NODE_TIMEOUT_MS))
    with new_folder() as folder, loopback.cluster(str(program()), folder, *options) as cluster:
        yield cluster


@contextlib.contextmanager
def _ours(url: str, call: str) -> Iterator[Turn]:
    with connect(url, prefix="calls:", near=None) as cache:
        cache.put_many(dict.fromkeys(KEYS, RECORD))
        assert [value for value, _ in cache.get_many(KEYS).values()] == [RECORD] * len(KEYS)
        yield timed(call, **this(cache)._asdict(), get_many=cache.get_many, keys=itertools.cycle(KEYS), KEYS=KEYS)


def _theirs(client: Any, call: str) -> Turn:
    get, put = pickling(client)
    for key in KEYS:
        put(key)
    # RedisCluster has its own method for keys of several slots.
    mget = getattr(client, "mget_nonatomic", client.mget)

    def get_many(keys: list[str]) -> list[object]:
        return [pickle.loads(value) for value in mget(keys)]

    return timed(call, get=get, put=put, get_many=get_many, keys=itertools.cycle(KEYS), KEYS=KEYS)


@contextlib.contextmanager
def _on_one_server(setup: Setup, call: str) -> Iterator[Sides]:
    with _ours(setup.server.url, call) as ours, redis_py(setup.server.url) as client:
        yield {THIS: ours, "redis-py": _theirs(client, call)}


@contextlib.contextmanager
def _on_cluster(cluster: Callable[[], loopback.Cluster], call: str) -> Iterator[Sides]:
    url = cluster().primaries[0].url
    with _ours(url, call) as ours, importlib.import_module("redis").RedisCluster.from_url(url) as client:
        yield {THIS: ours, "redis-py": _theirs(client, call)}


@contextlib.contextmanager
def _routing(setup: Setup, cluster: Callable[[], loopback.Cluster]) -> Iterator[Sides]:
    with _ours(cluster().primaries[0].url, CALLS["`get`"]) as ours, _ours(setup.server.url, CALLS["`get`"]) as single:
        yield {THIS: ours, "single server": single}


@contextlib.contextmanager
def _round_trips() -> Iterator[Sides]:
    """Each primary announces the port of a delaying proxy, so this row has its own Cluster."""
    with _cluster() as cluster, contextlib.ExitStack() as stack:
        ports = [stack.enter_context(delaying_proxy(primary.port, DELAY_SECONDS)) for primary in cluster.primaries]
        for primary, port in zip(cluster.primaries, ports, strict=True):
            primary.command(f"CONFIG SET cluster-announce-port {port}")
        assert loopback.eventually(
            lambda: all(f":{port}@" in node.command("CLUSTER NODES") for node in cluster.primaries for port in ports)
        )
        cache = stack.enter_context(connect(f"redis://{loopback.HOST}:{ports[0]}", near=None))
        cache.put_many(dict.fromkeys(KEYS, RECORD))
        assert len({cache.explain(key).owners[0].node for key in KEYS[:20]}) == loopback.SHARDS
        assert {int(server.address.rpartition(":")[2]) for server in cache.servers()} == set(ports)
        yield {THIS: lambda: seconds_of(lambda: cache.get_many(KEYS)) // DELAY_SECONDS}


@contextlib.contextmanager
def _connect(count: int) -> Iterator[Sides]:
    def turn(url: str) -> float:
        began = time.perf_counter()
        with connect(url) as cache:
            cache.get(KEYS[0])
            return (time.perf_counter() - began) * 1e6

    with new_server() as empty, new_server() as full:
        with connect(full.url, near=None) as writer:
            writer.put_many((key, 1) for key in names(count))
        assert int(full.command("DBSIZE")) >= count
        yield {THIS: partial(turn, full.url), "no keys": partial(turn, empty.url)}
