"""Counts the misses of nested pages in a full cache, with and without inheritance. Nothing is invalidated.

    python benches/nesting.py process
    python benches/nesting.py server
    python benches/nesting.py server --shared

Pages are requested by Zipf's distribution, and each uses 20 inner results. By default these are the page's own, with
short keys. With --shared they are calls of a memoized function, which the pages share, and whose keys are long.
The floor is what exact LRU would miss with the same requests and memory, if inheritance cost nothing but its bytes.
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
STAMP_BYTES = 34
GENERATION_KEY_BYTES = {"process": 0, "server": 150}
# What the key of a memoized call adds to each of those, and the stamp of its function to the result.
LONG_KEY_BYTES = 57
FUNCTION_STAMP_BYTES = 50
# The settings of --shared. Without inheritance, its results nearly fit, so each further byte costs many misses.
SHARED = {"memory": 15_000_000, "pages": 3000, "requests": 9000, "page_bytes": 2000, "rate": 200, "exponent": 0.9}
SHARED_ROWS = 40_000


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


def rows_of(settings: argparse.Namespace, page: int) -> list[int]:
    """Return the numbers of a page's inner results."""
    if settings.shared:
        return random.Random(page).sample(range(SHARED_ROWS), INNER_RESULTS)
    return list(range(page * INNER_RESULTS, (page + 1) * INNER_RESULTS))


def measure(settings: argparse.Namespace, requests: list[int], *, inherit: bool) -> list[bool]:
    """Return whether each request has computed its page."""
    misses: list[bool] = []

    def rows(keys: list[str]) -> dict[str, bytes]:
        return {key: random.randbytes(settings.inner_bytes) for key in keys}

    def render() -> bytes:
        misses[-1] = True
        if settings.shared:
            for number in rows_of(settings, page):
                row(number)
        else:
            cache.get_or_compute_many([f"row:{page}:{index}" for index in range(INNER_RESULTS)], rows, ttl=3600)
        return random.randbytes(settings.page_bytes)

    with open_cache(settings) as cache:
        row = cache.memoize(ttl=3600, ignore=["settings"])(lambda _number: random.randbytes(settings.inner_bytes))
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
    long_key_bytes = settings.shared * LONG_KEY_BYTES
    entry_bytes = ENTRY_BYTES[settings.engine]
    bytes_by_kind = {
        "row": settings.inner_bytes + entry_bytes + long_key_bytes + settings.shared * FUNCTION_STAMP_BYTES,
        "page": settings.page_bytes + entry_bytes + inherit * INNER_RESULTS * (STAMP_BYTES + long_key_bytes),
        "generation": GENERATION_KEY_BYTES[settings.engine] + (settings.engine == "server") * long_key_bytes,
    }
    held: OrderedDict[tuple[str, int], None] = OrderedDict()
    bytes_used = 0

    def use(key: tuple[str, int]) -> None:
        nonlocal bytes_used
        if key not in held:
            held[key] = None
            bytes_used += bytes_by_kind[key[0]]
        held.move_to_end(key)
        while bytes_used > settings.memory:
            (kind, _), _ = held.popitem(last=False)
            bytes_used -= bytes_by_kind[kind]

    misses = []
    for page in requests:
        misses.append(("page", page) not in held)
        use(("page", page))
        for number in rows_of(settings, page):
            if misses[-1]:
                use(("row", number))
            if inherit:
                use(("generation", number))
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
    parser.add_argument("--exponent", type=float, default=1.0, help="of Zipf's distribution")
    parser.add_argument("--shared", action="store_true", help="the pages share memoized rows; changes the defaults")
    if parser.parse_args().shared:
        parser.set_defaults(**SHARED)
    settings = parser.parse_args()

    weights = [rank**-settings.exponent for rank in range(1, settings.pages + 1)]
    requests = random.Random(1).choices(range(settings.pages), weights, k=settings.requests)
    warm_up = len(requests) // 3

    for name, run in (("floor", model), ("measured", measure)):
        without = sum(run(settings, requests, inherit=False)[warm_up:])
        inherited = sum(run(settings, requests, inherit=True)[warm_up:])
        print(f"{name}: {inherited} misses, {without} with inherit=False, ratio {inherited / max(without, 1):.2f}")


if __name__ == "__main__":
    main()
