"""How long `task.delay().get()` takes with this result backend, over Celery's Redis backend.

    python benches/celery_results.py [--rounds 100] [--task-seconds 0.02]

It starts a server and one worker for each backend. The calls alternate between the two.
"""

import argparse
import contextlib
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from celery import Celery

BACKENDS = ("redis", "dccache")
WARM_UP_ROUNDS = 5


def sleep(seconds: float) -> None:
    """The task."""
    time.sleep(seconds)


def make_app(name: str, socket: str) -> Any:
    """Return an app with its own queue, and the task `sleep`."""
    url = f"redis+socket://{socket}"
    backend = f"dccache+unix://{socket}" if name == "dccache" else url
    app = Celery(name, broker=url, backend=backend, set_as_current=False)
    app.conf.task_default_queue = name
    app.task(name="sleep", shared=False)(sleep)
    return app


@contextlib.contextmanager
def running(*command: str) -> Iterator[None]:
    """Run a program for the duration of the block."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


def measure(socket: str, rounds: int, task_seconds: float) -> dict[str, list[float]]:
    """Return the seconds of each call, by backend."""
    tasks = {name: make_app(name, socket).tasks["sleep"] for name in BACKENDS}
    times: dict[str, list[float]] = {name: [] for name in BACKENDS}

    for _ in range(WARM_UP_ROUNDS + rounds):
        for name, task in tasks.items():
            began = time.perf_counter()
            task.delay(task_seconds).get(timeout=120)
            times[name].append(time.perf_counter() - began)
    return {name: seconds[WARM_UP_ROUNDS:] for name, seconds in times.items()}


def main() -> None:
    """Print the median and the 90th percentile of each backend, and the ratio of the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--task-seconds", type=float, default=0.02)
    parser.add_argument("--worker", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()

    if options.worker:
        arguments = ["worker", "--concurrency=1", "--loglevel=error", "--without-mingle", "--without-gossip"]
        make_app(*options.worker).worker_main(arguments)
        return

    server = shutil.which("valkey-server") or shutil.which("redis-server") or sys.exit("no server is installed")
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        socket = Path(folder, "socket")
        stack.enter_context(running(server, "--port", "0", "--unixsocket", str(socket), "--save", "", "--dir", folder))
        deadline = time.monotonic() + 30
        while not socket.exists() and time.monotonic() < deadline:
            time.sleep(0.01)

        for name in BACKENDS:
            stack.enter_context(running(sys.executable, __file__, "--worker", name, str(socket)))
        times = measure(str(socket), options.rounds, options.task_seconds)

    for name, seconds in times.items():
        slow = statistics.quantiles(seconds, n=10)[-1]
        print(f"{name:8} median {statistics.median(seconds) * 1000:6.1f} ms   p90 {slow * 1000:6.1f} ms")
    print(f"ratio    {statistics.median(times['dccache']) / statistics.median(times['redis']):.2f}")


if __name__ == "__main__":
    main()
