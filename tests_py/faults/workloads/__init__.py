"""What client processes call. A workload is written once, as a coroutine, and runs in threads or in asyncio tasks."""

import asyncio
import contextlib
import logging
import os
import random
import threading
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from distributed_consistent_cache import AsyncCache, Cache
from faults.history import Log


class Workload:
    """workers: how many threads or tasks. rate: their calls a second, together. options: of the cache."""

    def __init__(
        self, name: str, url: Any, seed: int, *, workers: int, rate: float, is_async: bool = False, **options: Any
    ) -> None:
        self.name, self.seed, self.workers, self.rate, self.is_async = name, seed, workers, rate, is_async
        self.is_over = threading.Event()
        self._threads: list[threading.Thread] = []
        self.connect(url, options)

    def connect(self, url: Any, options: dict[str, Any]) -> None:
        self.log = Log(Path.cwd().parent, self.name)
        # These workloads write so often that the near cache, which they check, would pause.
        self.sync_cache = Cache.connect(url, **{"near_adaptive": False, **options})
        self.cache = AsyncCache(self.sync_cache) if self.is_async else self.sync_cache

    async def work(self, number: int, chance: random.Random) -> None:
        """The calls of one worker, in a loop over `turns`."""
        raise NotImplementedError

    async def turns(self, chance: random.Random) -> AsyncIterator[None]:
        """Yields at the worker's share of the rate, until `finish`."""
        due = time.monotonic()
        while True:
            due += chance.uniform(0, 2 * self.workers / self.rate)
            await self.sleep(max(0, due - time.monotonic()))
            if self.is_over.is_set():
                return
            # Turns that a slow call has missed are not made up for.
            due = time.monotonic()
            yield

    async def result(self, returned: Any) -> Any:
        """The result of a call on `cache`."""
        return await returned if self.is_async else returned

    async def sleep(self, seconds: float) -> None:
        await self.result((asyncio.sleep if self.is_async else time.sleep)(seconds))

    def in_thread(self, function: Callable[..., object], *args: object) -> None:
        """An exception in the thread ends the process, which fails the run."""

        def run() -> None:
            try:
                function(*args)
            except BaseException:
                logging.exception("a worker failed")
                os._exit(1)

        self._threads.append(threading.Thread(target=run, daemon=True))
        self._threads[-1].start()

    def ping(self) -> None:
        """An answer shows that the client has connected and still runs."""

    def start(self) -> None:
        works = [self.work(n, random.Random(f"{self.seed} {self.name} {n}")) for n in range(self.workers)]

        async def run_tasks() -> None:
            await asyncio.gather(*works)

        if self.is_async:
            self.in_thread(asyncio.run, run_tasks())
        else:
            for work in works:
                self.in_thread(run_blocking, work)

    def finish(self) -> None:
        """Returns when all calls have ended."""
        self.is_over.set()
        for thread in self._threads:
            thread.join()

    def close(self) -> None:
        self.sync_cache.close()


def run_blocking(coroutine: Any) -> Any:
    """Runs a coroutine that never suspends, without an event loop."""
    with contextlib.closing(coroutine):
        try:
            coroutine.send(None)
        except StopIteration as stop:
            return stop.value
    raise RuntimeError("a thread awaited a future")
