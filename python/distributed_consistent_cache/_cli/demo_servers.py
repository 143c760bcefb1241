"""The fleet part of the `demo` command: four processes share a cache on three servers while one server is killed.

Each worker reads the index and writes its own keys. Each entry has two replicas.
"""

import contextlib
import json
import logging
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from .._base import text as _text
from .._core import Cache
from .loopback import process

if sys.platform != "win32":
    from .._local import folder_of, layout, program, stop

SERVERS: Final = 3
KILLED: Final = 1
WORKERS: Final = 4
# How long the workers run before the kill, and again after it.
SECONDS: Final = 1.0
# How long to wait for the workers to disconnect.
SECONDS_MAX: Final = 5.0

NO_SERVER: Final = "  Skipped: there is no Valkey or Redis server on this machine."

# By package manager.
_INSTALL_COMMANDS: Final = {
    "apt": "sudo apt install redis-server",
    "dnf": "sudo dnf install valkey",
    "apk": "sudo apk add valkey",
    "pacman": "sudo pacman -S valkey",
    "brew": "brew install valkey",
}


def install_command() -> str:
    """Return the command that installs a server on this machine."""
    commands = (command for manager, command in _INSTALL_COMMANDS.items() if shutil.which(manager))
    return next(commands, "conda install -c conda-forge valkey-server")


def print_left_out() -> None:
    """If the demo found no server, print what it left out and how to install one."""
    if sys.platform != "win32" and program() is None:
        print("Skipped: the fleet and the Cluster, which need Valkey or Redis 6.2 or newer.")
        print(f"To install one: {install_command()}")


def tell(entries: Mapping[str, tuple[Any, int]], folder: Path, claim: Callable[[bool, str], None]) -> None:
    """Run this part of the demo with these entries. Every process that it starts is stopped before it returns."""
    if sys.platform == "win32":
        print("  Skipped: the demo starts no servers on Windows.")
        return
    if program() is None:
        print(NO_SERVER)
        return

    # The demo reports the killed server itself, so suppress the warning.
    logging.getLogger("distributed_consistent_cache").addHandler(logging.NullHandler())

    with contextlib.ExitStack() as stack:
        # The folder's name is unique to this run.
        url = f"local://{folder.name}?nodes={SERVERS}&replicas=2"
        stack.callback(_remove_servers, folder.name)
        cache = stack.enter_context(_connect([url]))
        print(f'  Cache.from_url("{url}")')
        print(f"  {SERVERS} x {cache.servers()[0].version}, {WORKERS} worker processes, 2 replicas of every entry.")

        claim(_are_live(cache), "the servers are live")
        cache.put_many((key, *entry) for key, entry in entries.items())
        claim(len(cache) == len(entries), "every module is on the servers now")

        workers = [stack.enter_context(_worker([url], number)) for number in range(WORKERS)]
        for worker in workers:
            assert worker.stdout is not None
            worker.stdout.readline()

        time.sleep(SECONDS)
        cache.fail_node(KILLED)
        print(f"  Server {KILLED} is killed while the workers run.", flush=True)
        time.sleep(SECONDS)

        results = [json.loads(worker.communicate()[0]) for worker in workers]
        reads, misses, writes, lost, slowest = zip(*results, strict=True)
        claim(sum(misses) == 0, f"all {sum(reads):,} reads by the workers were hits")
        claim(sum(lost) == 0, f"all {sum(writes):,} writes were read back")
        print(f"  The slowest call took {_text.duration(max(slowest))}.")

        started = time.perf_counter()
        cache.recover_node(KILLED)
        claim(_are_live(cache) and cache.sync().converged, "the server restarts empty and is resynced from the others")
        print(f"  That took {_text.duration(time.perf_counter() - started)}.")


def work(urls: list[str], number: int) -> None:
    """Run a worker: read and write entries until stdin closes, then print the counts as JSON."""
    stdin_reader = threading.Thread(target=sys.stdin.read, daemon=True)
    stdin_reader.start()

    reads = misses = writes = 0
    slowest = 0.0
    with _connect(urls) as cache:
        keys = [key for key in cache if not key.startswith("worker")]
        print("ready", flush=True)

        while stdin_reader.is_alive():
            started = time.perf_counter()
            misses += cache.get(keys[reads % len(keys)])[1] < 0
            cache.put(f"worker {number}: {writes}", writes, 1)
            slowest = max(slowest, time.perf_counter() - started)
            reads += 1
            writes += 1

        written = {f"worker {number}: {write}": (write, 1) for write in range(writes)}
        lost = writes - len(written.items() & cache.get_many(written).items())
    print(json.dumps([reads, misses, writes, lost, slowest]))


def _connect(urls: list[str]) -> Cache[Any]:
    # Seven processes start at once, so use a long timeout: a slow server must not be marked as down.
    return Cache.from_url(",".join(urls), timeout=5)


def _are_live(cache: Cache[Any]) -> bool:
    return all(server.state == "live" for server in cache.servers())


def _remove_servers(name: str) -> None:
    """Stop the servers now, instead of ten seconds after their last user."""
    folder = folder_of(name)
    if not folder.exists():
        return

    with layout.change_lock(folder):
        stop(folder, SECONDS_MAX)

    # This also ends a supervisor that still has a user, as after Ctrl-C during the start.
    shutil.rmtree(folder, ignore_errors=True)


def _worker(urls: list[str], number: int) -> contextlib.AbstractContextManager[subprocess.Popen[str]]:
    program = f"from {__name__} import work; work({urls!r}, {number})"
    return process(sys.executable, "-c", program)
