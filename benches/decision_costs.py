"""Counts the instructions that a fleet's servers spend on each kind of write, for several builds.

    python benches/decision_costs.py target/released/ff2f84e/site .venv/lib/python3.11/site-packages

Each build is a folder with an unpacked wheel, and is compared with the first. Three servers run under callgrind, which
writes a count at each `ECHO`. The kernel's instructions are not counted, and they are much the same for all builds.
"""

import argparse
import contextlib
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from distributed_consistent_cache import Cache
from distributed_consistent_cache._local import program

SERVERS: Final = 3
# A server collects Lua's garbage once in so many scripts.
CALLS: Final = 50
# The lowest count of these passes is used, because heartbeats and repair only add instructions.
PASSES: Final = 5
TIMEOUT_S: Final = 60


def swap(cache: Cache, key: str) -> None:
    """Read a number, and replace it with the next."""
    value, timestamp = cache.get(key)
    assert cache.compare_and_put(key, value + 1, timestamp)


def lock(cache: Cache, key: str) -> None:
    """Take a free lock, and release it."""
    with cache.lock(key, ttl=TIMEOUT_S):
        pass


# Each step runs on the keys as the one before has left them.
STEPS: Final[dict[str, Callable[[Cache, str], object]]] = {
    "new counter": lambda cache, key: cache.incr(key),
    "incr": lambda cache, key: cache.incr(key),
    "set": lambda cache, key: cache.set(key, 1),
    "swap": swap,
    "refused add": lambda cache, key: cache.add(key, 1),
    "delete": lambda cache, key: cache.delete(key),
    "add": lambda cache, key: cache.add(key, 1),
    "lock": lock,
}


def take_count(folder: Path) -> int:
    """Return the instructions of all servers since the last call."""
    for path in folder.glob("*.sock"):
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(TIMEOUT_S)
            connection.connect(str(path))
            connection.sendall(b"ECHO count\r\n")
            connection.recv(64)

    parts = list(folder.glob("*.count.*"))
    assert len(parts) == SERVERS, "callgrind did not find echoCommand: use a server with symbols"
    total = sum(int(re.findall(rb"^totals: (\d+)", part.read_bytes(), re.MULTILINE)[0]) for part in parts)
    for part in parts:
        part.unlink()
    return total


def run_steps(folder: Path, replicas: int) -> None:
    """Print the instructions per call of each step, for the build that this process has imported."""
    urls = [f"unix://{path}" for path in sorted(folder.glob("*.sock"))]
    with Cache.connect(urls, replicas=replicas, near=None, timeout=TIMEOUT_S, signing_key=os.urandom(32)) as cache:
        cache.sync()
        # For its first seconds, a new fleet takes the precautions of a resize.
        time.sleep(4)
        passes = [list(run_pass(cache, folder)) for _ in range(PASSES)]
    print(*(min(counts) for counts in zip(*passes, strict=True)))


def run_pass(cache: Cache, folder: Path) -> Iterator[int]:
    """Yield the instructions per call of each step."""
    keys = [f"key:{number}" for number in range(CALLS)]
    cache.remove_many(keys)
    take_count(folder)

    for step in STEPS.values():
        for key in keys:
            step(cache, key)
        yield take_count(folder) // CALLS


@contextlib.contextmanager
def servers() -> Iterator[Path]:
    """Start the servers, and yield the folder of their sockets and counts."""
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        folder = Path(name)
        for number in range(SERVERS):
            callgrind = ["valgrind", "--quiet", "--tool=callgrind", "--dump-before=echoCommand"]
            server = [str(program()), "--port", "0", "--unixsocket", f"{number}.sock", "--save", "", "--hz", "1"]
            server += ["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"]
            command = [*callgrind, f"--callgrind-out-file={number}.count", *server]
            process = stack.enter_context(subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL))
            stack.callback(process.kill)

        deadline = time.monotonic() + TIMEOUT_S
        while len(list(folder.glob("*.sock"))) < SERVERS:
            assert time.monotonic() < deadline, "the servers did not start"
            time.sleep(0.1)
        yield folder


def measure(build: Path, replicas: int) -> list[int]:
    """Run the steps with a build, on servers of its own."""
    with servers() as folder:
        # `-S` keeps an installed package from being imported instead.
        command = [sys.executable, "-S", __file__, str(build), f"--replicas={replicas}", f"--on={folder}"]
        output = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(build)})
    return [int(line) for line in output.split()]


def main() -> None:
    """Print one row for each step."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("builds", nargs="+", type=Path)
    parser.add_argument("--replicas", type=int, default=2)
    parser.add_argument("--on", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()

    if arguments.on:
        run_steps(arguments.on, arguments.replicas)
        return
    if program() is None or shutil.which("valgrind") is None:
        sys.exit("valgrind or a server is not on the PATH, so nothing was counted. Install both.")

    columns = [measure(build, arguments.replicas) for build in arguments.builds]
    for name, counts in zip(STEPS, zip(*columns, strict=True), strict=True):
        print(f"{name:12}", *(f"{count:10,} {count / counts[0]:5.2f}" for count in counts))


if __name__ == "__main__":
    main()
