"""Computed results: writers change rows of a database and invalidate them, and readers read them through the cache."""

import json
import math
import mmap
import random
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Literal

from faults.oracle import STALENESS
from faults.workloads import Workload, run_blocking

# The ways to invalidate a row.
KINDS = ("remove", "put", "invalidate", "invalidate_all", "clear_tag", "namespace_remove", "namespace_clear")
ROWS = range(16 * len(KINDS))
# Their computations take seconds, and some outlast the staleness bound.
SLOW_ROWS = ROWS[len(ROWS) // 2 :]
SLOW_SECONDS = (0.5, STALENESS + 1)
# Reads a second of each row by each reader. Slow rows are read rarely, or another fill would hide a late one.
READ_RATES = [0.3 if row in SLOW_ROWS else 1.5 for row in ROWS]
# A row rests for the bound, an outage, and the time that a reader needs to come by.
REST_SECONDS = (STALENESS + 3, STALENESS + 6)
WRITERS = ("writer-0", "writer-1")
# No entry expires during a run, so expiry hides no old row.
TTL_SECONDS = 600
# How long an exiting writer works, and how many keys an aged one has invalidated before. Those fill its journal.
LIFE_SECONDS, AGED_KEYS = 1, 60_000


def kind_of(row: int) -> str:
    return KINDS[row % len(KINDS)]


def key_of(row: int) -> str:
    return f"{kind_of(row)}:{row}"


class Rows(Workload):
    """A client named in `WRITERS` writes, and any other reads. A value is a version and when it was computed.

    life: an "exiting" writer leaves its work to a series of short processes. An "aged" one starts with a full journal.
    """

    def __init__(self, life: Literal["exiting", "aged"] | None = None, **settings: Any) -> None:
        super().__init__(**settings)
        self._life, self._settings = life, settings
        if life == "aged":
            self.cache.remove_many(f"{self.name}:{number:011}" for number in range(AGED_KEYS))
        # The database is a shared file. Each cell is one aligned 8-byte store, so there are no locks.
        with (Path.cwd().parent / "database").open("a+b") as file:
            file.truncate(4 * 8 * len(ROWS))
            cells = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")
        self._updates, self._selected_at, self._due, self._awaits_computation = (cells[at::4] for at in range(4))
        self._reads, self._invalidations = zip(*map(self.calls_for, ROWS), strict=True)
        self._durations = random.Random(f"{self.seed} {self.name}")

    def calls_for(self, row: int) -> tuple[Callable[[], Any], Callable[[Any], Any]]:
        """Returns the call that reads a row, and the call that invalidates it, given its new value."""
        cache, key = self.cache, key_of(row)

        def reading(view: Any, **options: Any) -> Callable[[], Any]:
            return partial(view.get_or_compute, key, partial(self._loader("load"), row), ttl=TTL_SECONDS, **options)

        match kind_of(row):
            case "remove":
                return reading(cache), lambda _: cache.remove(key)
            case "put":
                return reading(cache), lambda value: cache.put(key, value, ttl=TTL_SECONDS)
            case "invalidate":
                function = cache.memoize(ttl=TTL_SECONDS)(self._loader("load_row"))
                return partial(function, row), lambda _: function.invalidate(row)
            case "invalidate_all":
                function = cache.memoize(ttl=TTL_SECONDS)(self._loader(f"load_row_{row}"))
                return partial(function, row), lambda _: function.invalidate_all()
            case "clear_tag":
                return reading(cache, tags=["rows", f"tag:{row}"]), lambda _: cache.clear_tag(f"tag:{row}")
            case "namespace_remove":
                namespace = cache.namespace("rows")
                return reading(namespace), lambda _: namespace.remove(key)
            case "namespace_clear":
                namespace = cache.namespace(f"table-{row}")
                return reading(namespace), lambda _: namespace.clear()

    def _loader(self, name: str) -> Callable[[int], Any]:
        """`compute` as a function or a coroutine function. Memoized ones of one name share their entries."""

        def load(row):
            return run_blocking(self.compute(row))

        async def load_async(row):
            return await self.compute(row)

        function = load_async if self.is_async else load
        function.__name__ = function.__qualname__ = name
        return function

    def _version(self, row: int) -> int:
        return 1 + int(self._updates[row])

    async def compute(self, row: int) -> tuple[int, float]:
        version = self._version(row)
        self._selected_at[row] = time.monotonic()
        await self.sleep(self._durations.uniform(*SLOW_SECONDS) if row in SLOW_ROWS else 0.001)
        return version, time.monotonic()

    async def work(self, number: int, chance: random.Random) -> None:
        if self._life == "exiting":
            self._run_short_writers(chance)
        else:
            await (self._write if self.name in WRITERS else self._read)(chance)

    def _run_short_writers(self, chance: random.Random) -> None:
        while not self.is_over.is_set():
            settings = json.dumps(self._settings | {"seed": chance.getrandbits(32)})
            command = [sys.executable, "-m", "faults.client", "rows:Rows", settings]
            subprocess.run(command, input=b"work_and_exit\n", stdout=subprocess.DEVNULL, check=True)

    def work_and_exit(self) -> None:
        self.start()
        time.sleep(LIFE_SECONDS)
        self.finish()
        sys.exit()

    async def _read(self, chance: random.Random) -> None:
        async for _ in self.turns(chance):
            [row] = chance.choices(ROWS, READ_RATES)
            with self.log.call("read", [key_of(row)]) as outcomes:
                version, computed_at = await self.result(self._reads[row]())
                outcomes[key_of(row)] = {"rank": version, "computed_at": computed_at}

    async def _write(self, chance: random.Random) -> None:
        """Changes each row after its rest. That causes a miss, and a slow row changes again during that computation."""
        rows = ROWS[WRITERS.index(self.name) :: len(WRITERS)]
        for row in rows:
            self._due[row] = self._due[row] or time.monotonic() + chance.uniform(1, REST_SECONDS[1])
        async for _ in self.turns(chance):
            for row in rows:
                if row in SLOW_ROWS and self._selected_at[row] > self._awaits_computation[row]:
                    self._awaits_computation[row] = math.inf
                    self._change(row)
                elif time.monotonic() > self._due[row]:
                    self._change(row)
                    self._awaits_computation[row] = time.monotonic()
                else:
                    continue
                self._due[row] = time.monotonic() + chance.uniform(*REST_SECONDS)

    def _change(self, row: int) -> None:
        self._updates[row] += 1
        with self.log.call("remove", [key_of(row)], rank=self._version(row)) as outcomes:
            # The guarantee also covers an invalidation that raises.
            outcomes[key_of(row)] = {"copies": 1}
            self._invalidations[row]((self._version(row), time.monotonic()))
