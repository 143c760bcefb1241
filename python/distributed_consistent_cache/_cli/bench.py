"""The `bench` command: a benchmark of a few seconds that compares the cache with a dict of pickles.

It reports nanoseconds per call for both, and their ratio.
"""

import argparse
import json
import pickle
import random
import threading
from collections.abc import Callable, Sequence
from time import perf_counter, perf_counter_ns
from typing import Any, Final

from .. import Cache
from .._base.text import table
from .._runtime.threads import run_as_daemon
from .progress import Progress

HELP: Final = "benchmark the cache on this machine against a dict of pickles"

KEYS: Final = 1_000
PROTOCOL: Final = 5
THREADS: Final = 8
SECONDS: Final = 3.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's options."""
    parser.add_argument(
        "--seconds",
        type=_seconds,
        default=SECONDS,
        metavar="S",
        help=f"approximate duration, 0.5 to 600 (default: {SECONDS:g})",
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object and nothing else")
    parser.epilog = (
        "Reports the fastest of many alternating rounds. `make bench` in a clone measures more. "
        "Exit code: 0, 2 for wrong usage, 130 if interrupted."
    )


def _seconds(text: str) -> float:
    seconds = float(text)
    if not 0.5 <= seconds <= 600:
        raise argparse.ArgumentTypeError(f"{text} is not from 0.5 to 600")
    return seconds


def run(arguments: argparse.Namespace) -> int:
    """Run the benchmark and print the results."""
    benchmarks = measurements()
    results: list[dict[str, Any]] = []
    seconds_each = arguments.seconds / (len(benchmarks) + 1)

    def measure(step: Callable[[], object]) -> tuple[float, float]:
        for name, sides in benchmarks.items():
            cache_ns, dict_ns = _fastest_of_interleaved(seconds_each, *sides)
            results.append({"what": name, "cache_ns": cache_ns, "dict_ns": dict_ns, "ratio": cache_ns / dict_ns})
            step()
        rates = threads_rates(seconds_each)
        step()
        return rates

    if arguments.json:
        cache_rate, dict_rate = measure(lambda: None)
    else:
        with Progress("measuring", len(benchmarks) + 1) as progress:
            cache_rate, dict_rate = measure(progress.step)

    if arguments.json:
        mix = {"threads": THREADS, "cache_a_second": cache_rate, "dict_a_second": dict_rate}
        print(json.dumps({"calls": results, "mix": mix}))
        return 0

    rows = [
        [result["what"], f"{result['cache_ns']:,.0f} ns", f"{result['dict_ns']:,.0f} ns", f"{result['ratio']:.2f} x"]
        for result in results
    ]
    print()
    print(table(["call", "cache", "dict + pickle", "ratio"], rows))
    print(
        f"\n{THREADS} threads, 95 gets to 5 puts of a small record: {cache_rate:,.0f} calls/s,\n"
        f"{cache_rate / dict_rate:.2f} x the dict's rate. The cache has three nodes and two replicas.\n"
        "The dict has no replication and no eviction."
    )
    return 0


Side = Callable[[], float]


def measurements() -> dict[str, tuple[Side, Side]]:
    """Return the benchmarks by name: functions for the cache and the dict that give nanoseconds per call."""
    values: dict[str, list[Any]] = {
        "get, int": list(range(KEYS)),
        "get, 100 bytes": [f"{index:0100d}".encode() for index in range(KEYS)],
        "get, dict of 5 fields": [record(index) for index in range(KEYS)],
    }

    benchmarks: dict[str, tuple[Side, Side]] = {}
    for name, stored in values.items():
        cache, data = filled(stored)
        benchmarks[name] = (_time_gets(cache.get), _time_loads(data))

    cache, data = filled(values["get, int"])
    absent = [f"absent:{index}" for index in range(KEYS)]
    benchmarks["get, a miss (against dict.get)"] = (_time_calls(cache.get, absent), _time_calls(data.get, absent))
    pairs = list(zip(names(), values["get, 100 bytes"], strict=True))
    benchmarks["put, 100 bytes"] = (_time_puts(cache, pairs), _time_dumps(data, pairs))
    return benchmarks


def names() -> list[str]:
    """Return the keys of the benchmark."""
    return [f"key:{index}" for index in range(KEYS)]


def record(index: int) -> dict[str, Any]:
    """Return a small record to use as a value."""
    return {"id": index, "name": f"user {index}", "mail": f"user{index}@example.org", "age": index % 90, "active": True}


def filled(values: Sequence[Any]) -> tuple[Cache, dict[str, bytes]]:
    """Return a cache and a dict that both hold these values."""
    cache = Cache(3, 2, "64MiB", gossip_interval=None)
    cache.put_many(zip(names(), values, strict=True))
    return cache, {key: pickle.dumps(value, PROTOCOL) for key, value in zip(names(), values, strict=True)}


def _time_calls(get: Callable[[str], object], keys: Sequence[str]) -> Side:
    def side() -> float:
        started = perf_counter_ns()
        for key in keys:
            get(key)
        return (perf_counter_ns() - started) / len(keys)

    return side


def _time_gets(get: Callable[[str], object]) -> Side:
    return _time_calls(get, names())


def _time_loads(data: dict[str, bytes]) -> Side:
    keys = names()
    loads = pickle.loads

    def side() -> float:
        started = perf_counter_ns()
        for key in keys:
            loads(data[key])
        return (perf_counter_ns() - started) / len(keys)

    return side


def _time_puts(cache: Cache, pairs: Sequence[tuple[str, bytes]]) -> Side:
    def side() -> float:
        put = cache.put
        started = perf_counter_ns()
        for key, value in pairs:
            put(key, value)
        return (perf_counter_ns() - started) / len(pairs)

    return side


def _time_dumps(data: dict[str, bytes], pairs: Sequence[tuple[str, bytes]]) -> Side:
    dumps = pickle.dumps

    def side() -> float:
        started = perf_counter_ns()
        for key, value in pairs:
            data[key] = dumps(value, PROTOCOL)
        return (perf_counter_ns() - started) / len(pairs)

    return side


def _fastest_of_interleaved(seconds: float, *sides: Side) -> list[float]:
    """Run the sides in alternating rounds, and return the fastest round of each."""
    fastest = [float("inf")] * len(sides)
    deadline = perf_counter() + seconds
    while True:
        for index, side in enumerate(sides):
            fastest[index] = min(fastest[index], side())
        if perf_counter() >= deadline:
            return fastest


def threads_rates(seconds: float) -> tuple[float, float]:
    """Return the calls per second of several threads on the cache, and on the dict."""
    cache, data = filled([record(index) for index in range(KEYS)])
    keys = names()
    dumps = pickle.dumps
    loads = pickle.loads
    order = random.Random(1).choices(keys, k=KEYS)

    def on_cache() -> int:
        for index, key in enumerate(order):
            if index % 20 == 0:
                cache.put(key, record(index))
            else:
                cache.get(key)
        return len(order)

    def on_dict() -> int:
        for index, key in enumerate(order):
            if index % 20 == 0:
                data[key] = dumps(record(index), PROTOCOL)
            else:
                loads(data[key])
        return len(order)

    return _rate(on_cache, seconds / 2), _rate(on_dict, seconds / 2)


def _rate(work: Callable[[], int], seconds: float) -> float:
    deadline = perf_counter() + seconds
    calls = [0] * THREADS

    def run(index: int) -> None:
        while perf_counter() < deadline:
            calls[index] += work()

    started = perf_counter()
    threads = [threading.Thread(target=run_as_daemon, args=(run, index), daemon=True) for index in range(THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return sum(calls) / (perf_counter() - started)
