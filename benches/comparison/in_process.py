"""Rows for single calls in one process that `sweep.py` does not cover: misses, batches, signing and other peers.

Each loop cycles over 1,000 keys, and is written as a user would write it. Its own cost is part of every side.
"""

import contextlib
import functools
import importlib
import importlib.util
import os
import pickle
import random
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from distributed_consistent_cache import Cache

from .rows import THIS, Row, Rows, Sides, Turn, ratio_max, timed
from .setup import Setup, new_folder
from .values import PROTOCOL, SIGNING_KEY, names, record

DICT: Final = "`dict` and pickle"
KEYS: Final = 1_000
# Nothing is evicted, so every side answers every get.
ROOMY: Final = "64MiB"
VALUES: Final[dict[str, Callable[[int], object]]] = {
    "int": lambda index: index * 7919,
    "100-byte `str`": lambda index: f"{index:0100d}",
    "100 `bytes`": lambda index: f"{index:0100d}".encode(),
    "dict": record,
}
# A new cache samples more of its calls, for `advise`.
WARM_UP_CALLS: Final = 300_000
# Each side's `get` and `put`, as statements on its `store`.
OURS: Final = {"get": "store.get(key)", "put": "store.put(key, value)", "miss": "store.get(key)"}
PICKLES: Final = {"get": "loads(store[key])", "put": f"store[key] = dumps(value, {PROTOCOL})", "miss": "store.get(key)"}
LOCKED: Final = {"get": "with lock: store[key]", "put": "with lock: store[key] = value"}
DISK: Final = {"get": "store.get(key)", "put": "store.set(key, value)"}


def replicated(**options: Any) -> Cache[Any]:
    """Return a cache of three nodes and two replicas, in which nothing is evicted."""
    return Cache(3, 2, ROOMY, **options)


def peer_rows(setup: Setup) -> Rows:
    """Return the rows that compare with other in-process caches. This cache has one node."""
    installed = setup.installed("cachetools", "diskcache")
    for call in ("get", "put"):
        for kind in ("int", "100-byte `str`", "dict"):
            yield Row(f"in-process `{call}`, {kind}", partial(_against_peers, installed, call, kind))


def node_rows(setup: Setup) -> Rows:
    """Return the rows that have targets. This cache has three nodes and two replicas."""
    for kind in VALUES:
        yield Row(f"`get_many`, per key, {kind}", partial(_get_many, kind), ratio_max(0.7))
    yield Row("`get`, a miss", partial(_against_dict, "miss", "dict"), ratio_max(3))
    for call in ("get", "put"):
        yield Row(f"signed `{call}`, int", partial(_signed, call))
    if path := os.environ.get("WITHOUT_STATISTICS"):
        yield Row("statistics, `get`", partial(_statistics, path, setup.scaled(300)), ratio_max(1.05))
        # For its first 250,000 calls a cache samples more often, for `advise`.
        yield Row("statistics, the first calls of `get`", partial(_statistics, path, 0), rounds=8)
    else:
        setup.missing.add("the build without statistics, which `make bench SUITE=nodes` makes")
    large: dict[str, Callable[[bytearray], object]] = {"`bytearray`": bytearray, "object with a buffer": WithBuffer}
    if setup.installed("numpy"):
        large["numpy array"] = partial(importlib.import_module("numpy").frombuffer, dtype="u1")
    for kind, make in large.items():
        yield Row(f"`get` of 1 MB, {kind}", partial(_large, make), ratio_max(1.5))


def _pairs(kind: str) -> list[tuple[str, object]]:
    """Return new key objects with their values, in another order than their names have."""
    return random.Random(0).sample([(key, VALUES[kind](index)) for index, key in enumerate(names(KEYS))], KEYS)


def _turn(store: object, statements: dict[str, str], call: str, kind: str) -> Turn:
    """Fill the store, unless the call is a miss, and return a turn that makes the call for each key."""
    scope: dict[str, Any] = {"store": store, "lock": threading.Lock(), "loads": pickle.loads, "dumps": pickle.dumps}
    if call != "miss":
        exec(f"for key, value in pairs:\n {statements['put']}", scope | {"pairs": _pairs(kind)})
    return timed(f"for key, value in pairs:\n {statements[call]}", per=KEYS, pairs=_pairs(kind), **scope)


@contextlib.contextmanager
def _against_dict(call: str, kind: str) -> Iterator[Sides]:
    with replicated() as cache:
        for _ in range(WARM_UP_CALLS):
            cache.get("")
        yield {THIS: _turn(cache, OURS, call, kind), DICT: _turn({}, PICKLES, call, kind)}
        assert call == "miss" or all(cache.get(key)[0] == value for key, value in _pairs(kind))


@contextlib.contextmanager
def _against_peers(installed: set[str], call: str, kind: str) -> Iterator[Sides]:
    with Cache(1, node_capacity=ROOMY) as cache, _against_dict(call, kind) as others, new_folder() as folder:
        sides = {**others, THIS: _turn(cache, OURS, call, kind), "3 nodes, 2 replicas": others[THIS]}
        if call == "get":
            cached = functools.lru_cache(10 * KEYS)(dict(_pairs(kind)).__getitem__)
            sides["`lru_cache`"] = _turn(cached, {"get": "store(key)", "put": "store(key)"}, call, kind)
        if "cachetools" in installed:
            lru = importlib.import_module("cachetools").LRUCache(10 * KEYS)
            sides["cachetools with a lock"] = _turn(lru, LOCKED, call, kind)
        if "diskcache" in installed:
            sides["diskcache"] = _turn(importlib.import_module("diskcache").Cache(str(folder)), DISK, call, kind)
        yield sides


@contextlib.contextmanager
def _signed(call: str) -> Iterator[Sides]:
    with replicated(signing_key=SIGNING_KEY) as signed, replicated() as unsigned:
        yield {THIS: _turn(signed, OURS, call, "int"), "unsigned": _turn(unsigned, OURS, call, "int")}


@contextlib.contextmanager
def _get_many(kind: str) -> Iterator[Sides]:
    with replicated() as cache:
        cache.put_many(_pairs(kind))
        turn = partial(timed, per=KEYS, cache=cache, get=cache.get, keys=[key for key, _ in _pairs(kind)])
        yield {THIS: turn("cache.get_many(keys)"), "a loop of `get`": turn("{key: get(key) for key in keys}")}


@contextlib.contextmanager
def _statistics(path: str, warm_up_passes: int) -> Iterator[Sides]:
    """Compare with the extension at `path`, which was built without the feature `statistics`."""
    spec: Any = importlib.util.spec_from_file_location("without_statistics._core", path)
    bare = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(bare)

    def fastest(make: Callable[..., Cache[Any]]) -> Turn:
        # Where objects lie in memory is worth some nanoseconds, so the fastest of several caches counts.
        caches = [stack.enter_context(make(3, 2, ROOMY)) for _ in range(8)]
        turns = [_turn(cache, OURS, "get", "100 `bytes`") for cache in caches]
        for cache in caches:
            for key in names(KEYS) * warm_up_passes:
                cache.get(key)
        return lambda: min(turn() for turn in turns)

    with contextlib.ExitStack() as stack:
        yield {THIS: fastest(Cache), "without": fastest(bare.Cache)}


class WithBuffer:
    """Pickles its memory out of band, as a numpy array does."""

    def __init__(self, memory: Any) -> None:
        self.memory = memory

    def __reduce_ex__(self, protocol: Any) -> Any:
        return WithBuffer, (pickle.PickleBuffer(self.memory),)


@contextlib.contextmanager
def _large(make: Callable[[bytearray], object]) -> Iterator[Sides]:
    payload = random.Random(0).randbytes(1_000_000)
    with replicated() as cache:
        cache.put("key", make(bytearray(payload)))
        yield {THIS: timed('cache.get("key")', cache=cache), "a copy": timed("bytearray(payload)", payload=payload)}
