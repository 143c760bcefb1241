"""The writer and reader processes. Each prints a line when it is connected, starts at the first line on stdin, and
stops when stdin closes. A reader then prints its reads and their errors as JSON.
"""

import asyncio
import contextlib
import json
import logging
import os
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from guarantee.cache_client import CacheClient
from guarantee.database import ROWS, Database, Invalidation, is_slow, kind_of
from guarantee.oracle import BOUND_SECONDS, Read
from guarantee.plain_client import PlainClient

WRITERS = 2
# A row rests for the bound, an outage, and the time that a reader needs to come by.
REST_SECONDS = (BOUND_SECONDS + 3, BOUND_SECONDS + 6)
# Some computations outlast the bound.
SLOW_SECONDS = (0.5, BOUND_SECONDS + 1)
# Reads a second of each row by each reader. Slow rows are read rarely, or another fill would hide a late one.
READ_RATES = [0.3 if is_slow(row) else 1.5 for row in ROWS]
# A reader starts its reads in batches, which costs fewer wake-ups.
TICK_SECONDS = 0.05
CONCURRENT_READS_MAX = 64


class Worker:
    def __init__(self, role, url, database, client_type):
        self.role, self.database = role, database
        is_async = role == "asyncio"
        self.client = client_type(url, self._compute_async if is_async else self._compute, is_async=is_async)
        self.reads, self.read_errors = [], []

    def run(self):
        if self.role == "threads":
            self._read_in_threads()
        elif self.role == "asyncio":
            asyncio.run(self._read_in_tasks())
        else:
            self._write(ROWS[int(self.role.removeprefix("writer-")) :: WRITERS])

    def _compute(self, row):
        version = self.database.select(row)
        time.sleep(_computation_seconds(row))
        return version, time.monotonic()

    async def _compute_async(self, row):
        version = self.database.select(row)
        await asyncio.sleep(_computation_seconds(row))
        return version, time.monotonic()

    def _write(self, rows):
        """Changes each row after its rest. That causes a miss, and a slow row changes again during that computation."""
        due = {row: time.monotonic() + random.uniform(1, REST_SECONDS[1]) for row in rows}
        awaits_computation = dict.fromkeys(filter(is_slow, rows), 0.0)
        while True:
            for row in rows:
                if self.database.selected_at(row) > awaits_computation.get(row, float("inf")):
                    del awaits_computation[row]
                    self._change(row)
                elif time.monotonic() > due[row]:
                    self._change(row)
                    if is_slow(row):
                        awaits_computation[row] = time.monotonic()
                else:
                    continue
                due[row] = time.monotonic() + random.uniform(*REST_SECONDS)
            time.sleep(TICK_SECONDS)

    def _change(self, row):
        version, raised = self.database.update(row), False
        try:
            self.client.invalidate(row, (version, time.monotonic()))
        except self.client.ERRORS as error:
            # As a framework backend does.
            logging.warning("the invalidation of row %d v%d failed: %s", row, version - 1, error)
            raised = True
        self.database.record(row, version, Invalidation(time.monotonic(), raised))

    @contextlib.contextmanager
    def _reading(self, row):
        """Gives the time at which a read begins, and records its error. Even in a fault, a read should only miss."""
        try:
            yield time.monotonic()
        except self.client.ERRORS as error:
            logging.exception("a read of row %d raised", row)
            self.read_errors.append(f"{kind_of(row)}, row {row}: a read by {self.role} raised {error!r}")

    def _read_in_threads(self):
        def read(row):
            with self._reading(row) as began:
                self.reads.append(Read(self.role, row, began, *self.client.read(row)))

        pool, running = ThreadPoolExecutor(CONCURRENT_READS_MAX), set()
        while True:
            running = _start_reads(running, partial(pool.submit, read))
            time.sleep(TICK_SECONDS)

    async def _read_in_tasks(self):
        async def read(row):
            with self._reading(row) as began:
                self.reads.append(Read(self.role, row, began, *await self.client.read(row)))

        running = set()
        while True:
            running = _start_reads(running, lambda row: asyncio.create_task(read(row)))
            await asyncio.sleep(TICK_SECONDS)


def _computation_seconds(row):
    return random.uniform(*SLOW_SECONDS) if is_slow(row) else 0.001


def _start_reads(running, start):
    """Starts one tick's reads, and returns the futures of all running reads. Raises what a finished one raised."""
    done = {future for future in running if future.done()}
    for future in done:
        future.result()
    running = running - done
    count = min(round(sum(READ_RATES) * TICK_SECONDS), CONCURRENT_READS_MAX - len(running))
    return running | set(map(start, random.choices(ROWS, READ_RATES, k=count)))


def main(role, url, database_path, client):
    random.seed(role)
    logging.basicConfig(format=f"%(asctime)s {role}: %(message)s", level=logging.INFO)
    worker = Worker(role, url, Database(Path(database_path)), PlainClient if client == "plain" else CacheClient)
    print("ready", flush=True)
    sys.stdin.readline()

    def report():
        sys.stdin.read()
        print(json.dumps([worker.reads.copy(), worker.read_errors.copy()]), flush=True)
        # Running computations are abandoned.
        os._exit(0)

    threading.Thread(target=report, daemon=True).start()
    try:
        worker.run()
    except BaseException:
        logging.exception("the worker failed")
        os._exit(1)


if __name__ == "__main__":
    main(*sys.argv[1:])
