"""Measures the longest hold of the GIL by calls for one key, while a large cache fills, evicts and empties.

A second thread wakes every millisecond, so a figure near that shows no hold. `holds.py` has the method.
"""

import argparse
import gc
import random
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from distributed_consistent_cache import Cache
from holds import Watch

NODES: Final = 3
PAUSE_SECONDS: Final = 0.001


def longest_hold(call: Callable[[str], object], keys: Sequence[str]) -> float:
    """Make a call for each key, and return the most seconds for which that kept another thread from running."""
    caller = threading.current_thread()
    is_watching = threading.Event()
    has_ended = threading.Event()

    def observe() -> float:
        watch = Watch(caller)
        earlier = watch.note()
        longest = 0.0
        is_watching.set()

        while not has_ended.is_set():
            time.sleep(PAUSE_SECONDS)
            later = watch.note()
            _, held = earlier.to(later)
            longest = max(longest, held)
            earlier = later

        watch.close()
        return longest

    with ThreadPoolExecutor(1) as pool:
        observed = pool.submit(observe)
        is_watching.wait()
        try:
            for key in keys:
                call(key)
        finally:
            has_ended.set()
        return observed.result()


def measure(keys: list[str], replicas: int) -> None:
    """Print the longest hold in each phase of one cache's life."""
    cache: Cache[Any] = Cache(NODES, replicas, "512MiB", node_entries=len(keys) * replicas // NODES)
    shuffled = random.Random(0).sample(keys, len(keys))
    phases: dict[str, tuple[Callable[[str], object], Sequence[str]]] = {
        "put": (lambda key: cache.put(key, 1), keys),
        "get": (cache.get, shuffled),
        "put that evicts": (lambda key: cache.put(f"new:{key}", 1, ttl=60), keys[::6]),
        "computed, with a tag": (lambda key: cache.get_or_compute(f"sum:{key}", int, ttl=1, tags=[key]), keys[::100]),
        "remove": (cache.remove, keys[::4]),
    }

    with cache:
        for name, (call, used_keys) in phases.items():
            print(f"{replicas} replicas, {name}: {longest_hold(call, used_keys) * 1000:.1f} ms", flush=True)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--replicas", type=int, nargs="+", default=[3, 2], choices=range(1, NODES + 1))
    arguments = parser.parse_args()

    gc.disable()
    sys.setswitchinterval(1e-4)
    keys = [f"row:{number}" for number in range(arguments.keys)]
    for replicas in arguments.replicas:
        measure(keys, replicas)


if __name__ == "__main__":
    main()
