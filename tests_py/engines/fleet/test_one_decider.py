"""Counters, swaps and locks stay exact while a fleet is resized, or one of its servers stalls."""

import collections
import itertools
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import CacheError, LockNotOwnedError
from support.connecting import wait_until_live
from support.helpers import wait_until

# Enough that a resize gives some of them another decider.
NAMES = range(12)


def start_fleet(start_server, count, *options):
    servers = [start_server(*options) for _ in range(count)]
    return servers, [server.url for server in servers]


@pytest.mark.fault
@pytest.mark.parametrize("replicas", [1, 2])
def test_counters_locks_and_reads_stay_consistent_between_clients_during_a_resize(start_server, connect, replicas):
    _, urls = start_fleet(start_server, 3)
    operator, *clients = (connect(urls[:2], replicas=replicas) for _ in range(3))
    wait_until_live(operator)

    def resize():
        operator.add_server(urls[2])
        operator.sync()

    with ThreadPoolExecutor(1) as pool:
        resizing = pool.submit(resize)
        for turn in itertools.takewhile(lambda _: not resizing.done(), itertools.count()):
            lap, name = divmod(turn, len(NAMES))
            holder, rival = random.sample([operator, *clients], 2)
            assert [client.incr(f"visits:{name}") for client in (holder, rival)] == [2 * lap + 1, 2 * lap + 2]

            with holder.lock(f"job:{name}", ttl=600, timeout=0):
                assert not rival.lock(f"job:{name}", ttl=600).acquire(blocking=False)
                assert holder.get_value(f"stock:{name}", -1) == lap - 1
                holder.set(f"stock:{name}", lap)
            time.sleep(0.01)
        resizing.result()


@pytest.mark.timing
@pytest.mark.parametrize(("count", "options"), [(3, {}), (2, {"write_quorum": "one"})])
def test_client_that_has_not_noticed_a_stall_sees_the_locks_increments_and_sets_made_during_it(
    count, options, start_server, connect
):
    servers, urls = start_fleet(start_server, count)
    noticing = connect(urls, timeout=0.3, **options)
    unaware = connect(urls, **options)

    for lap, server in enumerate(servers):
        wait_until_live(noticing)
        wait_until_live(unaware)
        noticing.put_many({f"visits:{name}": 0 for name in NAMES})

        server.stop()
        wait_until(lambda: any(server.state == "down" for server in noticing.servers()))
        for name in NAMES:
            assert noticing.lock(f"job:{lap}:{name}", ttl=600).acquire(blocking=False)
            assert noticing.incr(f"visits:{name}") == 1
            noticing.set(f"stock:{name}", lap)
        server.resume()

        for name in NAMES:
            assert not unaware.lock(f"job:{lap}:{name}", ttl=600).acquire(blocking=False)
            assert unaware.incr(f"visits:{name}") == 2
            with unaware.lock(f"stock:{name}", ttl=600):
                assert unaware.get_value(f"stock:{name}") == lap
        wait_until(lambda: all(server.state == "live" for server in noticing.servers()))


@pytest.mark.timing
def test_incr_swap_and_add_on_the_only_replica_see_the_writes_that_its_stand_in_took(start_server, connect):
    (stalled, _, _), urls = start_fleet(start_server, 3)
    noticing = connect(urls, replicas=1, timeout=0.3)
    unaware = connect(urls, replicas=1, timeout=10)
    wait_until_live(noticing)
    wait_until_live(unaware)
    (stalled_id,) = (server.id for server in noticing.servers() if server.url == stalled.url)

    keys = (f"key:{number}" for number in itertools.count())
    counter, swapped, deleted = itertools.islice((key for key in keys if stalled_id in noticing.owners(key)), 3)
    noticing.put_many(dict.fromkeys([counter, swapped, deleted], 7))
    _, seen = unaware.get(swapped)

    stalled.stop()
    wait_until(lambda: any(server.state == "down" for server in noticing.servers()))
    assert noticing.set(counter, 100)
    assert noticing.set(swapped, 100)
    noticing.delete(deleted)
    stalled.resume()

    assert unaware.incr(counter) == 101
    assert not unaware.compare_and_put(swapped, 8, seen)
    assert unaware.add(deleted, 1)
    wait_until_live(noticing)
    assert [noticing.get_value(key) for key in (counter, swapped, deleted)] == [101, 100, 1]


@pytest.mark.fault
def test_stalled_server_keeps_its_values_despite_many_writes_to_a_healthy_one(start_server, connect):
    # Under this policy the metadata key stays. Without it, nothing shows which writes the stalled server has missed.
    options = ("--maxmemory", "12mb", "--maxmemory-policy", "volatile-lru")
    (stalled, healthy), urls = start_fleet(start_server, 2, *options)
    cache = connect(urls, replicas=1, timeout=2, near=None)
    wait_until_live(cache)
    (stalled_id,) = (server.id for server in cache.servers() if server.url == stalled.url)

    def names(prefix, count, is_stalled):
        keys = (f"{prefix}:{number}" for number in itertools.count())
        return list(itertools.islice((key for key in keys if (stalled_id in cache.owners(key)) == is_stalled), count))

    # A stand-in that has never evicted a key cannot have forgotten a delete.
    for number in range(200):
        healthy.ask("SET", f"filler:{number}", bytes(100_000), "EX", "600")
    assert int(healthy.ask("DBSIZE")) < 200
    sessions = dict.fromkeys(names("session", 50, True), "ada")
    cache.put_many(sessions)
    pages = names("page", 25_000, False)

    stalled.stop()
    wait_until(lambda: any(server.state == "down" for server in cache.servers()))
    for start in range(0, len(pages), 500):
        cache.put_many(dict.fromkeys(pages[start : start + 500], 1))
    stalled.resume()

    wait_until_live(cache)
    assert cache.get_many(sessions).keys() == sessions.keys()


class Callers:
    """Threads that increment, swap and lock the same few keys, and record what they were told."""

    def __init__(self):
        self.has_ended = threading.Event()
        self.numbers = collections.defaultdict(list)
        self.holds = collections.defaultdict(list)
        self.raised = []
        self.calls = itertools.count()

    def run(self, cache, is_bursty):
        calls = {"visits": self.increment, "stock": self.swap, "job": self.lock}
        while not self.has_ended.is_set():
            kind = random.choice(list(calls))
            key = f"{kind}:{random.randrange(3)}"
            next(self.calls)
            try:
                calls[kind](cache, key)
            except (CacheError, LockNotOwnedError):
                self.raised.append(key)

            # Such a client misses some stalls.
            if is_bursty and random.random() < 0.05:
                time.sleep(random.uniform(0, 0.8))

    def increment(self, cache, key):
        self.numbers[key].append(cache.incr(key))

    def swap(self, cache, key):
        value, timestamp = cache.get(key)
        if timestamp >= 0 and cache.compare_and_put(key, value + 1, timestamp):
            self.numbers[key].append(value + 1)

    def lock(self, cache, key):
        lock = cache.lock(key, ttl=60)
        if lock.acquire(blocking=False):
            began = time.monotonic()
            time.sleep(0.002)
            self.holds[key].append((began, time.monotonic()))
            lock.release()


@pytest.mark.timing(alone=True)
@pytest.mark.parametrize("event", ["resize", "stall"])
def test_concurrent_conditional_writes_stay_consistent_through_stalls_and_resizes(start_server, connect, event):
    servers, urls = start_fleet(start_server, 4)
    operator = connect(urls[:3])
    wait_until_live(operator)
    operator.put_many({f"{kind}:{name}": 0 for kind in ("visits", "stock") for name in range(3)})

    # Half of the clients wait for a stalled server, and so never notice that it was down.
    timeouts = [20] * 4 if event == "resize" else [0.25, 20, 0.25, 20]
    clients = [connect(urls[:3], timeout=timeout) for timeout in timeouts]
    callers = Callers()

    with ThreadPoolExecutor(3 * len(clients)) as pool:
        threads = [
            pool.submit(callers.run, client, number >= 2) for number, client in enumerate(clients) for _ in range(3)
        ]
        try:
            if event == "resize":
                for change, argument in ((operator.add_server, urls[3]), (operator.remove_server, 2)):
                    change(argument)
                    operator.sync()
            else:
                for server in servers[:3] * 2:
                    server.stop()
                    time.sleep(random.uniform(0.3, 1.5))
                    server.resume()
                    time.sleep(1.2)
                    wait_until_live(operator)
        finally:
            callers.has_ended.set()
    for thread in threads:
        thread.result()

    operator.sync()
    assert len(callers.numbers) == 6
    for key, numbers in callers.numbers.items():
        assert len(set(numbers)) == len(numbers), key
        assert len(numbers) <= operator.get_value(key) <= len(numbers) + callers.raised.count(key), key
    for key, holds in callers.holds.items():
        assert all(ended <= began for (_, ended), (began, _) in itertools.pairwise(sorted(holds))), key
    assert len(callers.raised) <= next(callers.calls) / 100
