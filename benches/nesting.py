"""Counts the misses of nested pages in a full cache, with and without inheritance. Nothing is invalidated.

    python benches/nesting.py process
    python benches/nesting.py server

Pages are requested by Zipf's distribution, and each uses 20 inner results of its own. The floor is what exact LRU
would miss with the same requests and memory, if inheritance cost nothing but its bytes.
"""

import argparse
import contextlib
import random
import shutil
import subprocess
import tempfile
import time
from collections import OrderedDict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from distributed_consistent_cache import Cache

INNER_RESULTS = 20
# What an idle server with a few connections takes.
SERVER_BASE_BYTES = 1_300_000
# What an entry takes beyond its value, and what inheritance adds for an inner result: a stamp and a generation key.
ENTRY_BYTES = {"process": 130, "server": 140}
DEPENDENCY_BYTES = {"process": 34, "server": 34 + 150}


@contextlib.contextmanager
def open_cache(settings: argparse.Namespace) -> Iterator[Cache[Any]]:
    """Yield an empty cache, with a server of its own if it needs one."""
    if settings.engine == "process":
        with Cache(nodes=1, node_capacity=settings.memory) as cache:
            yield cache
        return

    with tempfile.TemporaryDirectory() as folder:
        socket = Path(folder, "socket")
        command = [shutil.which("valkey-server") or "redis-server", "--port", "0", "--unixsocket", str(socket)]
        command += ["--maxmemory", str(settings.memory + SERVER_BASE_BYTES), "--maxmemory-policy", "allkeys-lru"]
        command += ["--maxmemory-samples", str(settings.samples), "--save", ""]
        with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as server:
            try:
                while not socket.exists() and server.poll() is None:
                    time.sleep(0.01)
                with Cache.connect(f"unix://{socket}", timeout=10) as cache:
                    yield cache
            finally:
                server.kill()


def measure(settings: argparse.Namespace, requests: list[int], *, inherit: bool) -> list[bool]:
    """Return whether each request has computed its page."""
    misses: list[bool] = []

    def rows(keys: list[str]) -> dict[str, bytes]:
        return {key: random.randbytes(settings.inner_bytes) for key in keys}

    def render() -> bytes:
        misses[-1] = True
        cache.get_or_compute_many([f"row:{page}:{row}" for row in range(INNER_RESULTS)], rows, ttl=3600)
        return random.randbytes(settings.page_bytes)

    with open_cache(settings) as cache:
        began = time.monotonic()
        for number, page in enumerate(requests):
            # A server's LRU clock counts seconds, so its memory must take several to turn over.
            if settings.engine == "server":
                time.sleep(max(0, began + number / settings.rate - time.monotonic()))
            misses.append(False)
            cache.get_or_compute(f"page:{page}", render, ttl=3600, inherit=inherit)
    return misses


def model(settings: argparse.Namespace, requests: list[int], *, inherit: bool) -> list[bool]:
    """Like `measure`, for exact LRU."""
    entry_bytes = ENTRY_BYTES[settings.engine]
    rows_bytes = INNER_RESULTS * (settings.inner_bytes + entry_bytes)
    page_bytes = settings.page_bytes + entry_bytes + inherit * INNER_RESULTS * DEPENDENCY_BYTES[settings.engine]

    sizes: OrderedDict[tuple[str, int], int] = OrderedDict()
    misses = []
    for page in requests:
        misses.append(("page", page) not in sizes)
        if misses[-1]:
            sizes["rows", page] = rows_bytes
            sizes["page", page] = page_bytes
        sizes.move_to_end(("page", page))
        while sum(sizes.values()) > settings.memory:
            sizes.popitem(last=False)
    return misses


def main() -> None:
    """Print the misses after a warm-up of a third of the requests."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("engine", choices=list(ENTRY_BYTES))
    parser.add_argument("--memory", type=int, default=3_000_000, help="bytes")
    parser.add_argument("--pages", type=int, default=2000)
    parser.add_argument("--requests", type=int, default=4500)
    parser.add_argument("--page-bytes", type=int, default=4000)
    parser.add_argument("--inner-bytes", type=int, default=200)
    parser.add_argument("--rate", type=float, default=100, help="requests a second, on a server")
    parser.add_argument("--samples", type=int, default=5, help="the server's maxmemory-samples")
    settings = parser.parse_args()

    weights = [1 / rank for rank in range(1, settings.pages + 1)]
    requests = random.Random(1).choices(range(settings.pages), weights, k=settings.requests)
    warm_up = len(requests) // 3

    for name, run in (("floor", model), ("measured", measure)):
        without = sum(run(settings, requests, inherit=False)[warm_up:])
        inherited = sum(run(settings, requests, inherit=True)[warm_up:])
        print(f"{name}: {inherited} misses, {without} with inherit=False, ratio {inherited / max(without, 1):.2f}")


if __name__ == "__main__":
    main()
