"""The server memory of a Django workload, compared with django-redis: `python benches/overhead.py`.

Each request saves a session, reads a page of nested items, edits a row under a lock, and deletes keys that were never
cached. The live data is the same after each round, so growth from one round to the next would be a leak.
"""

import argparse
import collections
import functools
import random
import re
import sys
import time
from pathlib import Path
from typing import Any

from django.conf import settings
from django_redis.cache import RedisCache  # type: ignore[import-untyped]

from distributed_consistent_cache.contrib.django import Cache

sys.path.insert(0, str(Path(__file__).parent.parent / "tests_py"))

from support.servers import Server

SESSIONS = 3000
PAGES = 300
ITEMS = 1500
ITEMS_PER_PAGE = 10
HOUR = 3600


def read_page(cache: Any, page: int) -> None:
    """Read a page, whose items are cached too. One of them is short-lived, and differs each time."""

    def render() -> bytes:
        items = random.Random(page).sample(range(ITEMS), ITEMS_PER_PAGE)
        load = functools.partial(random.randbytes, 400)
        parts = [cache.get_or_set(f"item:{item}", load, HOUR) for item in items]
        return b"".join([*parts, cache.get_or_set(f"banner:{time.monotonic_ns()}", load, 2)])

    cache.get_or_set(f"page:{page}", render, HOUR)


def run_round(cache: Any, number: int) -> None:
    """Make one request for each session. The values are random, so that compression saves nothing."""
    rng = random.Random(number)
    for request in range(SESSIONS):
        cache.set(f"session:{request:032}", rng.randbytes(300), 24 * HOUR)
        read_page(cache, rng.randrange(PAGES))

        name = f"{number}:{request}"
        with cache.lock(f"lock:{name}", timeout=30):
            cache.delete_many([f"row:{name}", f"list:{name}"])
        if cache.add(f"job:{name}", 1, 30):
            cache.delete(f"job:{name}")
        if request % 20 == 0:
            cache.delete_many([f"item:{rng.randrange(ITEMS)}", f"page:{rng.randrange(PAGES)}"])

    for page in range(PAGES):
        read_page(cache, page)


def used_bytes(server: Server) -> int:
    """Return a server's `used_memory`."""
    return int(re.findall(rb"used_memory:(\d+)", server.ask("INFO", "memory"))[0])


def print_keys(server: Server) -> None:
    """Print the number of keys of each kind, and the size and TTL of one."""
    kinds = collections.defaultdict(list)
    for name in server.ask("KEYS", "*"):
        kinds[re.findall(rb"^dcc:(?:dcc:tag:dcc:|dcc:|:1:)?[~a-z]+", name)[0].decode()].append(name)

    for kind, names in sorted(kinds.items()):
        size = server.ask("MEMORY", "USAGE", names[0])
        print(f"    {kind:22} {len(names):6} keys, one of {size} bytes with TTL {server.ask('TTL', names[0])}")


def main() -> None:
    """Run the workload on two new servers, and print their memory after each round and after a pause."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--pause", type=float, default=120, help="seconds without writes after each round")
    arguments = parser.parse_args()

    settings.configure(SECRET_KEY="of this benchmark")
    plain_server = Server()
    our_server = Server()
    empty = used_bytes(plain_server)
    options = {"timeout": 10, "signing_key": "the key of this benchmark"}
    caches = [RedisCache(plain_server.url, {}), Cache(our_server.url, {"OPTIONS": options})]

    for number in range(1, arguments.rounds + 1):
        for cache in caches:
            run_round(cache, number)

        for pause in (0, arguments.pause):
            time.sleep(pause)
            plain = used_bytes(plain_server)
            ours = used_bytes(our_server)
            print(
                f"round {number}, after {pause:.0f} s: {ours / 1e6:.2f} MB, django-redis {plain / 1e6:.2f} MB: "
                f"{ours / plain:.2f} times, or {(ours - empty) / (plain - empty):.2f} above an empty server"
            )
            print_keys(our_server)


if __name__ == "__main__":
    main()
