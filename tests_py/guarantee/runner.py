"""Runs the workload in a scenario."""

import contextlib
import itertools
import json
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from guarantee.database import ROWS, Database
from guarantee.oracle import BOUND_SECONDS, FINAL_SECONDS, Event, Read, Result
from guarantee.scenarios import SCENARIOS
from guarantee.worker import WRITERS

ROLES = (*(f"writer-{number}" for number in range(WRITERS)), "threads", "asyncio")
WARM_UP_SECONDS = 1.5
# Between faults: long enough for an old row to pass the bound and be read.
CALM_SECONDS = (BOUND_SECONDS + 0.5, BOUND_SECONDS + 2)
# After the last fault.
SETTLE_SECONDS = BOUND_SECONDS + FINAL_SECONDS


def run(scenario, seconds, *, plain=False):
    """Runs for about `seconds`, and longer if the last fault needs it. There is at least one fault."""
    events = []
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dcc-")))
        url, fault = stack.enter_context(SCENARIOS[scenario](lambda name: events.append(Event(time.monotonic(), name))))
        database, log = Database(folder / "database"), folder / "log"
        arguments = (url, folder / "database", "plain" if plain else "cache")
        workers = [stack.enter_context(_worker(role, arguments, log)) for role in ROLES]
        for worker in workers:
            assert worker.stdout.readline(), f"a worker did not start:\n{log.read_text()}"
        for worker in workers:
            print(file=worker.stdin, flush=True)

        _inject_faults(fault, time.monotonic() + seconds)

        ended_at, reads, read_errors = time.monotonic(), [], []
        # Readers stop first, because the guarantee needs the writers alive.
        for worker in reversed(workers):
            output, _ = worker.communicate(timeout=60)
            assert worker.returncode == 0, f"a worker failed:\n{log.read_text()}"
            finished, errors = json.loads(output)
            reads += map(Read._make, finished)
            read_errors += errors
        invalidations = [database.invalidations(row) for row in ROWS]
        return Result(reads, invalidations, events, ended_at, read_errors, log.read_text())


def _inject_faults(fault, deadline):
    chance = random.Random(1)
    time.sleep(WARM_UP_SECONDS)
    for number in itertools.count():
        fault(number)
        calm = chance.uniform(*CALM_SECONDS)
        if time.monotonic() + calm + SETTLE_SECONDS > deadline:
            break
        time.sleep(calm)
    time.sleep(max(SETTLE_SECONDS, deadline - time.monotonic()))


@contextlib.contextmanager
def _worker(role, arguments, log):
    command = [sys.executable, "-m", "guarantee.worker", role, *arguments]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        log.open("a") as file,
        subprocess.Popen(command, cwd=Path(__file__).parents[1], stderr=file, **pipes) as worker,
    ):
        try:
            yield worker
        finally:
            worker.kill()
