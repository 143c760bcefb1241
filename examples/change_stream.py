"""Keeps cached rows current from a change stream whose events are duplicated and out of order.

python change_stream.py
CACHE_KEY=... python change_stream.py redis://localhost:6379
"""

import os
import random
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from distributed_consistent_cache import Cache

ROWS = 100
CHANGES = 1_000
WORKERS = 4
TTL_SECONDS = 3600


class Event(NamedTuple):
    """A change of a row. A delete has no price."""

    key: str
    price: int | None
    version: int


@dataclass
class Table:
    """Stands in for the database."""

    prices: dict[str, int] = field(default_factory=dict)
    versions: dict[str, int] = field(default_factory=dict)
    loads: list[str] = field(default_factory=list)

    def load(self, key: str) -> int | None:
        """Query one row."""
        self.loads.append(key)
        return self.prices.get(key)

    def change(self, key: str, price: int | None) -> Event:
        """Commit a change, and return its event."""
        if price is None:
            self.prices.pop(key, None)
        else:
            self.prices[key] = price
        self.versions[key] = self.versions.get(key, 0) + 1
        return Event(key, price, self.versions[key])


def read(cache: Cache[Any], table: Table, key: str) -> Any:
    """Return a row's price from the cache, or else from the table."""
    return cache.get_or_compute(key, lambda: table.load(key), ttl=TTL_SECONDS)


def apply(cache: Cache[Any], events: Sequence[Event]) -> None:
    """Apply a batch of events, in any order."""
    cache.put_many([event for event in events if event.price is not None], ttl=TTL_SECONDS)
    cache.remove_many([(event.key, event.version) for event in events if event.price is None])


def run(workers: Sequence[Cache[Any]], seed: int = 0) -> tuple[int, int, int]:
    """Change the table while the workers read it and consume its stream. Returns the events, loads and wrong rows."""
    rng, table = random.Random(seed), Table()
    keys = [f"row:{number}" for number in range(ROWS)]
    stream: list[Event] = []
    delivered = 0

    def work(cache: Cache[Any], events: list[Event], wanted: list[str]) -> None:
        for key in wanted:
            read(cache, table, key)
        apply(cache, events)

    with ThreadPoolExecutor(len(workers)) as pool:
        for left in reversed(range(CHANGES // 50)):
            events = [table.change(rng.choice(keys), rng.choice([None, *range(1, 9)])) for _ in range(50)]
            stream += events + rng.sample(events, 10)
            rng.shuffle(stream)

            # Some events stay behind, and arrive after later ones.
            due = len(stream) * 2 // 3 if left else len(stream)
            batches = [stream[index : due : len(workers)] for index in range(len(workers))]
            list(pool.map(work, workers, batches, [rng.sample(keys, 10) for _ in workers]))
            stream, delivered = stream[due:], delivered + due

    wrong = 0
    for cache in workers:
        # Near caches may lag behind another worker's write for a moment.
        with cache.fresh():
            wrong += sum(read(cache, table, key) != table.prices.get(key) for key in keys)
    return delivered, len(table.loads), wrong


def main() -> None:
    """Run on the servers of a URL, or on nodes in this process."""
    if len(sys.argv) > 1:
        # Each run has a new table, so it needs keys of its own.
        options: dict[str, Any] = {"signing_key": os.environ["CACHE_KEY"], "prefix": f"stream-{os.getpid()}:"}
        workers = [Cache.from_url(sys.argv[1], **options) for _ in range(WORKERS)]

    else:
        workers = [Cache(nodes=3)] * WORKERS

    events, loads, wrong = run(workers)
    print(f"{events} events, {loads} loads, {wrong} wrong rows")
    for cache in workers:
        cache.close()


if __name__ == "__main__":
    main()
