"""Several processes read a number and store the next one, each time under a lock.

PYTHONPATH=tests_py python -m engines.fresh.locked_counter 100000     prints the lost updates for each kind of lock
"""

import contextlib
import multiprocessing
import sys
import time
from concurrent.futures import ProcessPoolExecutor

from django.conf import settings

from distributed_consistent_cache.contrib.django import Cache
from support import servers
from support.connecting import TIMEOUT_SECONDS

PROCESSES = 4
KINDS = ("lock", "add")
_SLEEP_SECONDS = 0.0005


def _open(url):
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
    # The adaptive near cache would soon drop a key that changes so often.
    return Cache(url, {"TIMEOUT": None, "OPTIONS": {"near_adaptive": False, "timeout": TIMEOUT_SECONDS}})


@contextlib.contextmanager
def _added(cache):
    while not cache.add("lock", 1):
        time.sleep(_SLEEP_SECONDS)
    yield
    cache.delete("lock")


def _update(url, kind, updates):
    cache = _open(url)
    for _ in range(updates):
        # It puts the number into the near cache, and lets another process take the lock.
        cache.get(kind + ":count")
        time.sleep(_SLEEP_SECONDS)

        with cache.lock("lock", sleep=_SLEEP_SECONDS) if kind == "lock" else _added(cache):
            cache.set(kind + ":count", cache.get(kind + ":count", 0) + 1)


def final_count(url, kind, updates):
    """The number after this many updates, which must be a multiple of `PROCESSES`."""
    with ProcessPoolExecutor(PROCESSES, multiprocessing.get_context("spawn")) as pool:
        for call in [pool.submit(_update, url, kind, updates // PROCESSES) for _ in range(PROCESSES)]:
            call.result()

    cache = _open(url)
    with cache.cache.fresh():
        return cache.get(kind + ":count")


if __name__ == "__main__":
    total = int(sys.argv[1])
    server = servers.Server()
    for name in sys.argv[2:] or KINDS:
        print(f"{name}: {total - final_count(server.url, name, total)} of {total:,} updates lost", flush=True)
