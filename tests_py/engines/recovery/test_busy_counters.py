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


def test_set_after_a_miss_overwrites_a_counter_that_is_incremented_during_the_set(start):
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


def add_one(cache):
    cache.incr("visits")


def add_again(cache):
    cache.incr("visits")
    cache.delete("visits")
    assert cache.add("visits", "next holder")


def overtaken_delete(site, overtake, held, **options):
    """Delete a counter on two servers. Returns the result, and the value that is left.

    held: the delete's script calls that wait until another client has run `overtake`.
    """
    calls = []

    def run_later():
        calls.clear()
        sent_at = cache.now()
        wait_until(lambda: other.now() > sent_at)
        overtake(other)
        has_overtaken.set()

    has_overtaken = threading.Event()
    all_have_arrived = threading.Barrier(len(held), run_later, timeout=60)

    class Overtaking(Proxy):
        def forward(self, piece):
            if calls and calls_script(piece, b"visits") and calls.pop(0) in held:
                all_have_arrived.wait()
            return piece

    with (
        proxied(site, Overtaking) as urls,
        open_cache(urls, near=None, **options) as cache,
        open_cache(urls, near=None) as other,
    ):
        wait_until_live(cache)
        wait_until_live(other)
        # A third client seems to be repairing, so only the delete calls scripts.
        site.ask("SET", "dcc:~repairs", "another client", "EX", 600)
        cache.set("visits", 100)
        calls += ["decision", "copy"]

        is_deleted = cache.delete("visits")
        assert has_overtaken.is_set()
        return is_deleted, other.get("visits", read_quorum="all")[0]


@pytest.mark.parametrize("overtake", [add_one, add_again])
def test_fleet_delete_removes_a_concurrent_write_that_reaches_the_coordinator_first(start, overtake):
    assert overtaken_delete(start(2), overtake, ["decision"]) == (True, None)


def test_fleet_delete_spares_a_value_added_before_the_delete_reaches_the_other_replica(start):
    assert overtaken_delete(start(2), add_again, ["copy"]) == (True, "next holder")


@pytest.mark.fault
@pytest.mark.parametrize(("overtake", "expected"), [(add_one, (True, None)), (add_again, (False, "next holder"))])
def test_delete_that_times_out_at_the_coordinator_removes_an_increment_but_no_new_value(start, overtake, expected):
    assert overtaken_delete(start(2), overtake, ["decision", "copy"], timeout=5) == expected


def test_touch_changes_the_ttl_of_a_busy_counter(start, size):
    site = start(size)
    cache = site.connect(near=None)
    cache.incr("visits", ttl=600)
    with incrementing(site, "visits"):
        assert [cache.touch("visits", 10_000 + number) for number in range(ROUNDS)] == [True] * ROUNDS
    assert cache.ttl("visits") > 9000
