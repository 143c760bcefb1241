r"""The end of the `demo` command: the same cache on three servers, shared by four processes, while a server is killed.

worker 0  worker 1  worker 2  worker 3      each reads the index, and writes keys of its own
     \        |        |        /
  server 0    server 1 (killed)    server 2     each entry is on two of them
"""

import contextlib
import json
import logging
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from .. import _text
from .._core import Cache

if sys.platform != "win32":
    from .._local import program

SERVERS: Final = 3
KILLED: Final = 1
WORKERS: Final = 4
# Workers go on for so long before and after the kill.
SECONDS: Final = 1.0
# A server takes a moment to start, and more on a busy machine.
SECONDS_MAX: Final = 30.0

NO_SERVER: Final = """\
  Left out: there is no Valkey or Redis server on this machine.
  To see it, install one, as with `apt install redis-server`, and then run this again."""


def tell(entries: Mapping[str, tuple[Any, int]], folder: Path, claim: Callable[[bool, str], None]) -> None:
    """Tell the story with these entries, and claim what is true. Every process that it starts ends with it."""
    if sys.platform == "win32":
        print("  Left out: no server is started on Windows.")
        return
    found = program()
    if found is None:
        print(NO_SERVER)
        return
    # That a server is gone is told here, and need not be a warning as well.
    logging.getLogger("distributed_consistent_cache").addHandler(logging.NullHandler())
    with contextlib.ExitStack() as stack:
        sockets = [folder / f"server-{number}" for number in range(SERVERS)]
        servers = [stack.enter_context(_process(found, *_options(socket))) for socket in sockets]
        urls = [f"unix://{socket}" for socket in sockets]
        cache = stack.enter_context(_connect(urls))
        print(f"  {SERVERS} x {cache.servers()[0].version}, {WORKERS} worker processes, 2 copies of every entry.")
        claim(_are_live(cache), "the servers are live")
        cache.put_many((key, *entry) for key, entry in entries.items())
        claim(len(cache) == len(entries), "every module is on the servers now")

        workers = [stack.enter_context(_worker(urls, number)) for number in range(WORKERS)]
        for worker in workers:
            assert worker.stdout is not None
            worker.stdout.readline()
        time.sleep(SECONDS)
        servers[KILLED].kill()
        print(f"  Server {KILLED} is killed while they work.", flush=True)
        time.sleep(SECONDS)
        reads, misses, writes, lost, slowest = zip(
            *(json.loads(worker.communicate()[0]) for worker in workers), strict=True
        )
        claim(sum(misses) == 0, f"none of {sum(reads):,} reads of the workers was a miss")
        claim(sum(lost) == 0, f"nothing is lost of {sum(writes):,} writes: each is read back")
        print(f"  The slowest call took {_text.duration(max(slowest))}: it found out that the server is gone.")

        servers[KILLED] = stack.enter_context(_process(found, *_options(sockets[KILLED])))
        began = time.perf_counter()
        claim(_are_live(cache) and cache.sync().converged, "it comes back empty, and is given its part again")
        print(f"  That took {_text.duration(time.perf_counter() - began)}.")


def work(urls: list[str], number: int) -> None:
    """What a worker does until its stdin ends: it reads entries, and writes others. Then it says how that was."""
    over = threading.Thread(target=sys.stdin.read, daemon=True)
    over.start()
    reads = misses = writes = 0
    slowest = 0.0
    with _connect(urls) as cache:
        keys = [key for key in cache if not key.startswith("worker")]
        print("ready", flush=True)
        while over.is_alive():
            began = time.perf_counter()
            misses += cache.get(keys[reads % len(keys)])[1] < 0
            cache.put(f"worker {number}: {writes}", writes, 1)
            slowest = max(slowest, time.perf_counter() - began)
            reads, writes = reads + 1, writes + 1
        written = {f"worker {number}: {write}": (write, 1) for write in range(writes)}
        lost = writes - len(written.items() & cache.get_many(written).items())
    print(json.dumps([reads, misses, writes, lost, slowest]))


def _connect(urls: list[str]) -> Cache[Any]:
    # Seven processes begin at once here: nobody is given up for being slow.
    return Cache.connect(urls, replicas=2, prefix="demo:", timeout=5)


def _are_live(cache: Cache[Any]) -> bool:
    """Whether all servers are there and have what they should, as soon as that is so."""
    began = time.monotonic()
    while not all(server.state == "live" for server in cache.servers()):
        if time.monotonic() - began > SECONDS_MAX:
            return False
        time.sleep(0.01)
    return True


def _options(socket: Path) -> list[str]:
    memory = ["--maxmemory", "256mb", "--maxmemory-policy", "allkeys-lru", "--save", ""]
    return ["--port", "0", "--unixsocket", str(socket), "--logfile", "/dev/null", *memory]


def _worker(urls: list[str], number: int) -> contextlib.AbstractContextManager[subprocess.Popen[str]]:
    program = f"from {__name__} import work; work({urls!r}, {number})"
    return _process(sys.executable, "-c", program)


@contextlib.contextmanager
def _process(*command: str) -> Iterator[subprocess.Popen[str]]:
    """Runs until the end of the block at most. It does not hear the Ctrl-C that ends the demo."""
    process = subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,
    )
    with process:
        try:
            yield process
        finally:
            process.kill()
