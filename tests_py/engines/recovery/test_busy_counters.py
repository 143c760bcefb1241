"""Other calls on a counter succeed while several clients increment it without a pause."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

from support.helpers import wait_until

CLIENTS = 3
ROUNDS = 15


@contextlib.contextmanager
def incrementing(site, key):
    has_ended = threading.Event()
    totals = []

    def increment(cache):
        while not has_ended.is_set():
            totals.append(cache.incr(key))

    caches = [site.connect(near=None) for _ in range(CLIENTS)]
    with ThreadPoolExecutor(CLIENTS) as pool:
        futures = [pool.submit(increment, cache) for cache in caches]
        try:
            wait_until(lambda: len(totals) > CLIENTS)
            yield
        finally:
            has_ended.set()
        for future in futures:
            future.result()


def test_set_replaces_a_busy_counter(start, size):
    site = start(size)
    cache = site.connect(near=None)
    with incrementing(site, "visits"):
        assert [cache.set("visits", 10**9 * number) for number in range(ROUNDS)] == [True] * ROUNDS


def test_touch_changes_the_ttl_of_a_busy_counter(start, size):
    site = start(size)
    cache = site.connect(near=None)
    cache.incr("visits", ttl=600)
    with incrementing(site, "visits"):
        assert [cache.touch("visits", 10_000 + number) for number in range(ROUNDS)] == [True] * ROUNDS
    assert cache.ttl("visits") > 9000
