"""Compares `get`, `get_value` and `put` of common values with a dict of pickles, and `copy=False` with copying.

    python benches/value_costs.py                   nanoseconds for each call; the sides take turns
    python benches/value_costs.py --instructions    instructions for each call; it needs valgrind
    python benches/value_costs.py rows dataclass    only the rows with one of these words

Each loop cycles over the keys of one in-process node, and the cost of an empty loop is subtracted.
"""

import argparse
import os
import pickle
import re
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from comparison.in_process import WARM_UP_CALLS
from comparison.values import PROTOCOL, User, names, record
from distributed_consistent_cache import Cache

KEYS: Final = 1_000
ROUNDS: Final = 31


def uuid_field(index: int) -> dict[str, Any]:
    """Return an id that only pickle can read."""
    return {"id": uuid.UUID(int=index)}


def rows_of(make: Callable[[int], object], index: int) -> list[object]:
    """Return 50 rows."""
    return [make(50 * index + row) for row in range(50)]


VALUES: Final[dict[str, Callable[[int], object]]] = {
    "int": lambda index: index * 7919,
    "100-byte text": lambda index: f"{index:0100d}",
    "small dict": record,
    "dataclass": lambda index: User(**record(index)),
    "dataclass with a UUID": lambda index: User(**record(index) | uuid_field(index)),
    "50 rows": partial(rows_of, record),
    "50 dataclasses": partial(rows_of, lambda index: User(**record(index))),
}

Loop = Callable[[], None]


@dataclass(frozen=True)
class Row:
    """Two loops that make the same number of calls, and one that makes none."""

    ours: Loop
    peer: Loop
    empty: Loop
    calls: int


def row_of(ours: str, peer: str, items: dict[str, object], capacity: str = "64MiB") -> Row:
    """Return the row of two statements, which can use `cache`, `other`, `pickles`, `key` and `value`."""
    caches: list[Cache[Any]] = [Cache(1, 1, capacity) for _ in range(2)]
    for cache in caches if "other" in peer else caches[:1]:
        for _ in range(WARM_UP_CALLS):
            cache.get("")
        cache.put_many(items)

    scope: dict[str, Any] = {
        "cache": caches[0],
        "other": caches[1],
        "pickles": {key: pickle.dumps(value, PROTOCOL) for key, value in items.items()},
        "loads": pickle.loads,
        "dumps": pickle.dumps,
        "pairs": list(items.items()),
    }

    def loop_of(statement: str) -> Loop:
        exec(f"def loop():\n    for key, value in pairs:\n        {statement}", scope)
        loop: Loop = scope["loop"]
        for _ in range(4):
            loop()
        return loop

    return Row(loop_of(ours), loop_of(peer), loop_of("pass"), len(items))


def value_row(ours: str, peer: str, kind: str, keys: int = KEYS, capacity: str = "64MiB") -> Row:
    """Return a row for values of one kind."""
    return row_of(ours, peer, {key: VALUES[kind](index) for index, key in enumerate(names(keys))}, capacity)


def all_rows() -> Iterator[tuple[str, Callable[[], Row]]]:
    """Return the name of each row, and the function that prepares it."""
    for kind in VALUES:
        yield f"get / loads, {kind}", partial(value_row, "cache.get(key)", "loads(pickles[key])", kind)
    for kind in ("int", "small dict", "50 rows"):
        dumps = f"pickles[key] = dumps(value, {PROTOCOL})"
        yield f"put / dumps, {kind}", partial(value_row, "cache.put(key, value)", dumps, kind)
    yield "get_value / get, int", partial(value_row, "cache.get_value(key)", "other.get(key)", "int")

    shared = "cache.get(key, copy=False)"
    copied = "other.get(key, copy=True)"
    put = "{}.put(key, value); ".format
    yield "copy=False / True, small dict, fits", partial(value_row, shared, copied, "small dict")
    yield "copy=False / True, small dict, overflows", partial(value_row, shared, copied, "small dict", 10_000, "4MiB")
    yield "copy=False / True, 50 rows, overflows", partial(value_row, shared, copied, "50 rows")
    yield (
        "copy=False / True, small dict, read once",
        partial(value_row, put("cache") + shared, put("other") + copied, "small dict"),
    )


def nanoseconds(row: Row) -> list[float]:
    """Return the median time of each loop."""
    times: dict[Loop, list[int]] = {row.ours: [], row.peer: [], row.empty: []}
    for _ in range(ROUNDS):
        for loop, taken in times.items():
            began = time.perf_counter_ns()
            loop()
            taken.append(time.perf_counter_ns() - began)
    return [statistics.median(taken) for taken in times.values()]


def instructions(row: Row, folder: Path) -> list[float]:
    """Return the instructions of each loop. It runs in callgrind, which writes a profile at each `getppid`."""
    control = ["callgrind_control", "--instr=on", str(os.getpid())]
    subprocess.run(control, check=True, capture_output=True)
    os.getppid()
    for loop in (row.ours, row.peer, row.empty):
        loop()
        os.getppid()
    control[1] = "--instr=off"
    subprocess.run(control, check=True, capture_output=True)

    profiles = sorted(folder.glob("profile.*"), key=lambda path: int(path.suffix[1:]))[-3:]
    return [int(re.findall(r"^totals: (\d+)", path.read_text(), re.MULTILINE)[0]) for path in profiles]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="*")
    parser.add_argument("--instructions", action="store_true")
    parser.add_argument("--profiles", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()

    if arguments.instructions and not arguments.profiles:
        folder = tempfile.mkdtemp(prefix="value-costs-")
        options = ["--instr-atstart=no", "--dump-before=getppid", f"--callgrind-out-file={folder}/profile"]
        command = ["valgrind", "-q", "--tool=callgrind", *options, sys.executable, *sys.argv, "--profiles", folder]
        subprocess.run(command, check=True, env={**os.environ, "PYTHONHASHSEED": "0"})
        print(f"The profiles are in {folder}, four for each row: the second is ours. Read one with callgrind_annotate.")
        return

    print(f"{'instructions' if arguments.instructions else 'ns':44} {'ours':>9} {'peer':>9}  ratio")
    for name, prepare in all_rows():
        if arguments.words and not any(word in name for word in arguments.words):
            continue

        row = prepare()
        *costs, empty = instructions(row, arguments.profiles) if arguments.profiles else nanoseconds(row)
        ours, peer = ((cost - empty) / row.calls for cost in costs)
        print(f"{name:44} {ours:9,.0f} {peer:9,.0f}  {ours / peer:5.2f}", flush=True)


if __name__ == "__main__":
    main()
