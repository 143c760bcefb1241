"""A read-heavy workload for many threads: 19 gets, then a put."""

import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from .clients import Client
from .values import names

ZIPF_EXPONENT: Final = 0.99
# Far more than fit in a near cache: when the sequence repeats, its first keys have been evicted.
DRAWN: Final = 256_000


def zipf_keys(count: int, seed: int = 1) -> list[str]:
    """Return a long sequence of keys from `names(count)`, with Zipf popularity."""
    popular = random.Random(0).sample(names(count), count)
    weights = list(itertools.accumulate(rank**-ZIPF_EXPONENT for rank in range(1, count + 1)))
    return random.Random(seed).choices(popular, cum_weights=weights, k=DRAWN)


def calls_per_second(client: Client, keys: list[str], threads: int, seconds: float) -> float:
    """Return the rate of all threads together. Each starts at a random place in `keys`."""
    get, put = client
    chunks = [(keys[start : start + 19], keys[start + 19]) for start in range(0, len(keys) - 19, 20)]
    began: list[float] = []
    barrier = threading.Barrier(threads, lambda: began.append(time.perf_counter()))

    def work(position: int) -> tuple[int, float]:
        calls = 0
        barrier.wait()
        deadline = began[0] + seconds
        while not calls or time.perf_counter() < deadline:
            read, written = chunks[(position + calls // 20) % len(chunks)]
            for key in read:
                get(key)
            put(written)
            calls += 20
        return calls, time.perf_counter()

    with ThreadPoolExecutor(threads) as pool:
        counts, ends = zip(*pool.map(work, random.choices(range(len(chunks)), k=threads)), strict=True)
    return float(sum(counts) / (max(ends) - began[0]))
