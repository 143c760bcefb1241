"""A cache on a single server and on a Cluster of three shards, compared with redis-py on the same servers.

make beside        builds the environment that this needs, and runs it

All servers listen on TCP loopback. Calls come from one thread, in interleaved rounds, and the figures are medians.
The near cache is off, so every get reaches a server; `connect` uses the defaults. The cache signs
and verifies every value, and redis-py does not.
"""

import argparse
import contextlib
import importlib
import itertools
import os
import pickle
import statistics
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeAlias

from distributed_consistent_cache import Cache
from distributed_consistent_cache._cli import loopback
from distributed_consistent_cache._local import program
from distributed_consistent_cache._text import duration, table
from proxy import delaying_proxy

VALUE: Final = {"a": 1, "b": "two", "c": 3.0, "d": None, "e": [1, 2]}
KEYS: Final = [f"key {number}" for number in range(100)]
SIGNING_KEY: Final = os.urandom(32)
# The round-trip time through a proxy: long enough that the work of a call hardly counts.
DELAY_SECONDS: Final = 0.1
# Nodes exchange their addresses every half of this.
NODE_TIMEOUT_MS: Final = 5000

Call: TypeAlias = Callable[[], object]


@dataclass(frozen=True)
class Effort:
    """The size of a run."""

    rounds: int
    connect_keys: int


FULL: Final = Effort(rounds=60, connect_keys=1_000_000)
QUICK: Final = Effort(rounds=5, connect_keys=20_000)


def connect(url: str, **options: Any) -> Cache[Any]:
    """Connect with a signing key, as the framework backends do over TCP."""
    return Cache.connect(url, signing_key=SIGNING_KEY, **options)


def medians(calls: Mapping[str, Call], rounds: int, times: int) -> dict[str, float]:
    """Return the median seconds of each call. In each round, each is made `times` times in a row."""
    taken: dict[str, list[float]] = {name: [] for name in calls}
    order = list(calls)
    for _ in range(rounds):
        for name in order:
            call = calls[name]
            for _ in range(times):
                began = time.perf_counter()
                call()
                taken[name].append(time.perf_counter() - began)
        order.reverse()
    return {name: statistics.median(seconds) for name, seconds in taken.items()}


def our_calls(cache: Cache[Any]) -> dict[str, Call]:
    """Store the keys, and return the calls to measure."""
    cache.put_many(dict.fromkeys(KEYS, VALUE))
    assert [value for value, _ in cache.get_many(KEYS).values()] == [VALUE] * len(KEYS)
    keys = itertools.cycle(KEYS)
    return {
        "get": lambda: cache.get(next(keys)),
        "put": lambda: cache.put(next(keys), VALUE),
        "get_many of 100": lambda: cache.get_many(KEYS),
    }


def redis_py_calls(client: Any) -> dict[str, Call]:
    """Store the keys, and return the same calls for redis-py with pickle."""
    for key in KEYS:
        client.set(key, pickle.dumps(VALUE, 5))
    # RedisCluster has its own method for keys of several slots.
    mget = getattr(client, "mget_nonatomic", client.mget)
    keys = itertools.cycle(KEYS)
    return {
        "get": lambda: pickle.loads(client.get(next(keys))),
        "put": lambda: client.set(next(keys), pickle.dumps(VALUE, 5)),
        "get_many of 100": lambda: [pickle.loads(value) for value in mget(KEYS)],
    }


def compare_calls(single: loopback.Server, cluster: loopback.Cluster, effort: Effort) -> None:
    """Print the time of each call on both topologies, and the ratios that have a limit."""
    redis: Any = importlib.import_module("redis")
    with (
        connect(single.url, near=None) as on_single,
        connect(cluster.primaries[0].url, near=None) as on_cluster,
        redis.Redis(host=loopback.HOST, port=single.port) as redis_single,
        redis.RedisCluster(host=loopback.HOST, port=cluster.primaries[0].port) as redis_cluster,
    ):
        sides = {
            "single server": our_calls(on_single),
            "Cluster": our_calls(on_cluster),
            "redis-py, single server": redis_py_calls(redis_single),
            "redis-py, Cluster": redis_py_calls(redis_cluster),
        }
        assert len({on_cluster.explain(key).owners[0].node for key in KEYS}) == loopback.SHARDS
        seconds = {
            call: medians({side: calls[call] for side, calls in sides.items()}, effort.rounds, times)
            for call, times in (("get", 300), ("put", 300), ("get_many of 100", 10))
        }
    rows = []
    for call, of in seconds.items():
        for where in ("single server", "Cluster"):
            ours, theirs = of[where], of[f"redis-py, {where}"]
            rows.append([f"{call}, {where}", duration(ours), duration(theirs), f"{ours / theirs:.2f} x"])
    parser = "with" if redis.utils.HIREDIS_AVAILABLE else "WITHOUT"
    print(f"\nA single server and a Cluster of three shards; redis-py {redis.__version__} {parser} hiredis\n")
    print(table(["a dict of 5 fields", "this", "redis-py", "ratio"], rows))
    get = seconds["get"]
    print()
    print_limit("Cluster get / single-server get", get["Cluster"] / get["single server"], 1.1)
    print_limit("Cluster get / RedisCluster get", get["Cluster"] / get["redis-py, Cluster"], 0.5)


def print_limit(what: str, figure: float, limit: float) -> None:
    """Print a figure with its upper limit."""
    print(f"{what:54}{figure:>7.2f}  at most {limit:g}{'' if figure <= limit else ': MISSED'}")


def count_round_trips(cluster: loopback.Cluster) -> None:
    """Put each primary behind a delaying proxy, and print the time of a `get_many` in round trips."""
    with contextlib.ExitStack() as stack:
        ports = [stack.enter_context(delaying_proxy(primary.port, DELAY_SECONDS)) for primary in cluster.primaries]
        for primary, port in zip(cluster.primaries, ports, strict=True):
            primary.command(f"CONFIG SET cluster-announce-port {port}")
        assert loopback.eventually(
            lambda: all(f":{port}@" in node.command("CLUSTER NODES") for node in cluster.primaries for port in ports)
        )
        cache = stack.enter_context(connect(f"redis://{loopback.HOST}:{ports[0]}", near=None, timeout=5))
        assert len(cache.get_many(KEYS)) == len(KEYS)
        assert {int(server.address.rpartition(":")[2]) for server in cache.servers()} == set(ports)
        seconds = medians({"get_many": lambda: cache.get_many(KEYS)}, 9, 1)["get_many"]
    print_limit("round trips of a get_many of 100 keys on 3 shards", seconds // DELAY_SECONDS, 1)
    print(f"  it took {duration(seconds)} through proxies that add {duration(DELAY_SECONDS)} to a round trip")


def fill(server: loopback.Server, count: int) -> None:
    """Store this many entries."""
    with connect(server.url, near=None, timeout=30) as cache:
        for first in range(0, count, 10_000):
            cache.put_many({f"entry {number}": number for number in range(first, min(first + 10_000, count))})
    assert int(server.command("DBSIZE")) >= count


def time_connect(empty: loopback.Server, full: loopback.Server, effort: Effort) -> None:
    """Print the time from `connect` to the first reply, on a server without entries and on one with many."""
    fill(full, effort.connect_keys)
    taken: dict[str, list[float]] = {empty.url: [], full.url: []}
    for _ in range(effort.rounds):
        for url, seconds in taken.items():
            began = time.perf_counter()
            with connect(url) as cache:
                cache.get("entry 0")
                seconds.append(time.perf_counter() - began)
    without, with_keys = map(statistics.median, taken.values())
    print(
        f"connect and first get: {duration(without)} with no keys,"
        f" {duration(with_keys)} with {effort.connect_keys:,} ({with_keys / without:.2f} x)"
    )


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description="Measure a cache on a single server and on a Cluster.")
    parser.add_argument("--quick", action="store_true", help="fewer rounds and keys: to see that it runs")
    effort = QUICK if parser.parse_args().quick else FULL
    found = program()
    if found is None:
        print("no Valkey or Redis server: a cache on a Cluster was not measured")
        return
    with tempfile.TemporaryDirectory(prefix="dccache-bench-") as name:
        folder = Path(name)
        with (
            loopback.server(found, folder / "single") as single,
            loopback.cluster(found, folder / "cluster", "--cluster-node-timeout", str(NODE_TIMEOUT_MS)) as cluster,
        ):
            compare_calls(single, cluster, effort)
            count_round_trips(cluster)
        with loopback.server(found, folder / "empty") as empty, loopback.server(found, folder / "full") as full:
            time_connect(empty, full, effort)


if __name__ == "__main__":
    main()
