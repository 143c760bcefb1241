"""Rows for `put`, `get` and `remove` over the whole in-process range: nodes, replicas and sizes of values.

Every side is full, holds as many entries as this cache, and copies its values. A turn puts new keys, which evicts
others, then reads each once, and then removes them. So no read is served from an already decoded value.
"""

import collections
import importlib
import itertools
import math
import pickle
import random
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from distributed_consistent_cache import Cache

from .rows import ROUNDS_MIN, THIS, TURN_SECONDS, Experiment, Result, Rows, compared, ratio_max
from .setup import Setup
from .values import PROTOCOL, page, record

NAME: Final = "in-process sweep"
DICT: Final = "locked `dict`"
CACHEBOX: Final = "cachebox"
THREE_PICKLES: Final = "three pickles"
CALLS: Final = ("put", "get", "remove")
NODE_BYTES: Final = 1 << 20
ROUNDS: Final = 60
POINT_SECONDS_MAX: Final = 10
BATCH_KEYS_MAX: Final = 500
# Different values of each kind.
SAMPLES: Final = 40

VALUES: Final[dict[str, Callable[[int], object]]] = {
    "int": lambda index: index * 7919,
    "small dict": record,
    "2 kB text": lambda index: f"{index}{page(2_000)}",
    "50 kB text": lambda index: f"{index}{page(50_000)}",
    "30 kB": lambda index: random.Random(index).randbytes(30_000),
    "100 kB": lambda index: random.Random(index).randbytes(100_000),
    "900 kB": lambda index: random.Random(index).randbytes(900_000),
    "30 to 900 kB": lambda index: random.Random(index).randbytes(30_000 + 870_000 * index // SAMPLES),
}

# Each side's calls, as statements on its `store`. A `get` raises if it misses.
STATEMENTS: Final = {
    THIS: {
        "put": "store.put(key, value)",
        "get": "assert store.get(key)[0] is not None",
        "remove": "store.remove(key)",
    },
    DICT: {
        "put": f"data = dumps(value, {PROTOCOL})\n"
        "with lock:\n store[key] = data\n if len(store) > entries: store.popitem(False)",
        "get": "with lock: store.move_to_end(key); data = store[key]\nloads(data)",
        "remove": "with lock: del store[key]",
    },
    CACHEBOX: {"put": f"store[key] = dumps(value, {PROTOCOL})", "get": "loads(store[key])", "remove": "del store[key]"},
    THREE_PICKLES: {"put": f"store.append(dumps(value, {PROTOCOL}))\n" * 3},
}


@dataclass(frozen=True)
class Point:
    """One configuration of the sweep."""

    nodes: int
    replicas: int
    value: str
    compresses: bool = True

    @property
    def name(self) -> str:
        """Its label in the table."""
        return f"{self.nodes} / {self.replicas}, {self.value}{'' if self.compresses else ', uncompressed'}"


LAYOUTS: Final = ((1, 1), (3, 2), (5, 3), (10, 10), (100, 1), (100, 3), (100, 100))
POINTS: Final = (
    *(Point(nodes, replicas, "small dict") for nodes, replicas in LAYOUTS),
    Point(5, 3, "int"),
    *(Point(5, 3, text, compresses) for text in ("2 kB text", "50 kB text") for compresses in (True, False)),
    *(Point(5, 3, size, compresses=False) for size in ("30 kB", "100 kB", "900 kB", "30 to 900 kB")),
    *(Point(*layout, "30 to 900 kB", compresses=False) for layout in ((1, 1), (100, 3), (100, 100))),
)


def rows(setup: Setup) -> Rows:
    """Return one experiment for each point."""
    has_cachebox = bool(setup.installed(CACHEBOX))
    for point in POINTS:
        yield Experiment(f"{NAME}, {point.name}", partial(_measure, point, setup.scaled(ROUNDS), has_cachebox))


class Side:
    """One store, and a compiled loop for each of its calls."""

    def __init__(self, statements: Mapping[str, str], store: object, values: Sequence[object], entries: int) -> None:
        scope: dict[str, Any] = {"store": store, "entries": entries, "lock": threading.Lock()}
        scope |= {"dumps": pickle.dumps, "loads": pickle.loads}
        for call, statement in statements.items():
            body = statement.replace("\n", "\n  ")
            exec(f"def {call}(pairs):\n for key, value in pairs:\n  {body}", scope)

        self.loops: dict[str, Callable[[object], None]] = {call: scope[call] for call in statements}
        self.keys = map("key:{:012d}".format, itertools.count())
        self.values = itertools.cycle(values)
        self.fillers = itertools.cycle(values[::-1])

    def fill(self, keys: int) -> None:
        """Put this many new keys."""
        self.loops["put"](zip(itertools.islice(self.keys, keys), self.fillers, strict=False))

    def turn(self, batch_keys: int, passes: int) -> dict[str, float]:
        """Return the microseconds of each call."""
        seconds = dict.fromkeys(self.loops, 0.0)
        for _ in range(passes):
            batch = list(zip(itertools.islice(self.keys, batch_keys), self.values, strict=False))
            for call, loop in self.loops.items():
                began = time.perf_counter()
                loop(batch)
                seconds[call] += time.perf_counter() - began

            # Use up the room that the removes have made.
            self.fill(batch_keys)
        return {call: total / passes / batch_keys * 1e6 for call, total in seconds.items()}


def _measure(point: Point, rounds: int, has_cachebox: bool) -> Iterator[Result]:
    values = [VALUES[point.value](index) for index in random.Random(0).sample(range(SAMPLES), SAMPLES)]
    options: dict[str, Any] = {} if point.compresses else {"compression": None}

    with Cache[Any](point.nodes, point.replicas, NODE_BYTES, **options) as cache:
        sides = {THIS: Side(STATEMENTS[THIS], cache, values, 0)}
        while not all(node.evictions for node in cache.nodes()):
            sides[THIS].fill(max(SAMPLES, len(cache) // 4))
        entries = len(cache)

        stores: dict[str, object] = {DICT: collections.OrderedDict()}
        if has_cachebox:
            stores[CACHEBOX] = importlib.import_module(CACHEBOX).LRUCache(entries)
        has_target = (point.nodes, point.replicas) == (5, 3) and isinstance(values[0], bytes)
        if has_target:
            stores[THREE_PICKLES] = collections.deque(maxlen=3 * entries)
        for name, store in stores.items():
            sides[name] = Side(STATEMENTS[name], store, values, entries)
            sides[name].fill(entries)

        # A batch must fit even if all its keys have the same owners, and its largest values.
        largest_bytes = max(len(pickle.dumps(value, PROTOCOL)) for value in values)
        batch_keys = max(1, min(BATCH_KEYS_MAX, NODE_BYTES // 2 // largest_bytes))
        turns = _take_turns(sides, batch_keys, rounds)

    for call in CALLS:
        figures = {
            name: statistics.median(turn[call] for turn in turns[name]) for name in sides if call in turns[name][0]
        }
        yield compared(f"`{call}`", figures, ratio_max(3, THREE_PICKLES) if has_target and call == "put" else None)


def _take_turns(sides: Mapping[str, Side], batch_keys: int, rounds: int) -> dict[str, list[dict[str, float]]]:
    """Run rounds in a shuffled order, after a turn of each side that is not counted."""
    warm_up = {name: side.turn(batch_keys, 1) for name, side in sides.items()}
    # Values may differ in size, so each turn uses all of them.
    keys = max(SAMPLES, TURN_SECONDS * 1e6 / sum(warm_up[THIS].values()))
    passes = math.ceil(keys / batch_keys)

    turns: dict[str, list[dict[str, float]]] = {name: [] for name in sides}
    deadline = time.monotonic() + POINT_SECONDS_MAX
    for done in range(rounds):
        if done >= ROUNDS_MIN and time.monotonic() > deadline:
            break
        for name in random.sample(list(sides), len(sides)):
            turns[name].append(sides[name].turn(batch_keys, passes))
    return turns
