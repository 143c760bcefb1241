"""Other calls on a counter succeed while several clients increment it without a pause."""

import contextlib
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from faults.proxy import Proxy, calls_script
from support.connecting import open_cache, wait_until_live
from support.helpers import wait_until

CLIENTS = 3
ROUNDS = 15
HIGH = 10**9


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


@contextlib.contextmanager
def proxied(site, proxy_class):
    with contextlib.ExitStack() as stack:
        for server in site.servers:
            stack.enter_context(proxy_class(server.socket, f"{server.socket}-proxy"))
        yield [f"{server.url}-proxy" for server in site.servers]


def test_set_replaces_a_busy_counter(start, size):
    site = start(size)
    cache = site.connect(near=None)
    with incrementing(site, "visits"):
        assert [cache.set("visits", HIGH * number) for number in range(ROUNDS)] == [True] * ROUNDS


def test_set_after_a_miss_replaces_a_busy_counter(site):
    cache = site.connect(near=None, guard_sets=True)
    for key in ("a", "b", "c"):
        assert cache.get_value(key) is None
        with incrementing(site, key):
            assert cache.set(key, HIGH)
        assert cache.get_value(key) >= HIGH


def test_set_after_a_miss_replaces_a_sum_that_overtakes_it(start):
    site = start(1)
    other = site.connect(near=None)
    sets = itertools.count(1)

    class Overtaking(Proxy):
        def forward(self, piece):
            # The first try meets the counter. The second follows the check for a delete.
            if b"replacement" in piece and next(sets) <= 2:
                other.incr("visits")
            return piece

    with proxied(site, Overtaking) as urls, open_cache(urls, near=None, guard_sets=True) as cache:
        cache.set("loads the script", 1)
        assert cache.get_value("visits") is None
        assert cache.set("visits", "replacement")
    assert other.get_value("visits") == "replacement"


@pytest.mark.parametrize("is_added_again", [False, True], ids=["incremented", "added again"])
def test_overtaken_delete_on_a_fleet_removes_a_sum_but_no_new_value(start, is_added_again):
    site = start(2)
    waiting = set()

    def overtake():
        sent_at = cache.now()
        wait_until(lambda: other.now() > sent_at)
        other.incr("visits")
        if is_added_again:
            other.delete("visits")
            other.add("visits", "next holder")

    both_have_arrived = threading.Barrier(2, overtake, timeout=60)

    class Overtaking(Proxy):
        def forward(self, piece):
            if self.target in waiting and calls_script(piece, b"visits"):
                waiting.remove(self.target)
                both_have_arrived.wait()
            return piece

    with proxied(site, Overtaking) as urls, open_cache(urls, near=None) as cache, open_cache(urls, near=None) as other:
        wait_until_live(cache)
        wait_until_live(other)
        cache.set("visits", 100)
        waiting.update(server.socket for server in site.servers)

        assert cache.delete("visits") is not is_added_again
        assert not waiting
        assert other.get("visits", read_quorum="all")[0] == ("next holder" if is_added_again else None)


def test_touch_changes_the_ttl_of_a_busy_counter(start, size):
    site = start(size)
    cache = site.connect(near=None)
    cache.incr("visits", ttl=600)
    with incrementing(site, "visits"):
        assert [cache.touch("visits", 10_000 + number) for number in range(ROUNDS)] == [True] * ROUNDS
    assert cache.ttl("visits") > 9000
