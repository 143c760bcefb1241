"""The upgrade step for a fleet with two replicas, under load."""

import threading
from concurrent.futures import ThreadPoolExecutor

from compat import server_dump
from support.helpers import wait_until
from support.in_process import dccache

from .builds import MARKS, NEW, OLD, Worker

pytestmark = MARKS

KEYS = [f"row:{number}" for number in range(200)]
# Both releases take their own defaults.
OPTIONS = {"write_quorum": None, "near": None}
ROUND = "cache.incr('visits') and cache.set(name, number) and cache.get_value(name), len(cache.get_many(keys))"


def test_fleet_of_the_previous_release_gets_a_third_replica_while_workers_of_both_use_it(connect):
    rounds = {"old": 0, "new": 0}
    is_over = threading.Event()

    def load(name, worker):
        while not is_over.is_set():
            number = rounds[name] + 1
            assert worker(ROUND, name=name, number=number, keys=KEYS) == (number, len(KEYS))
            rounds[name] = number

    def wait_for_more_rounds(loads):
        earlier = rounds.copy()
        wait_until(lambda: any(load.done() for load in loads) or all(rounds[n] > earlier[n] + 5 for n in rounds))

    with server_dump.running(3) as servers, Worker(OLD, servers, **OPTIONS) as old:
        urls = [server.url for server in servers]
        old.sees("cache.sync().converged", True)
        old("cache.put_many(dict.fromkeys(keys, 1))", keys=KEYS)
        with Worker(OLD, servers, prefix="tasks:", **OPTIONS) as tasks:
            tasks.sees("cache.sync().converged", True)
            tasks("cache.put_many(dict.fromkeys(keys, 1))", keys=KEYS)

        with Worker(NEW, servers, **OPTIONS) as new, ThreadPoolExecutor(2) as threads:
            assert new("cache.replicas") == 2
            loads = [threads.submit(load, "old", old), threads.submit(load, "new", new)]
            try:
                wait_for_more_rounds(loads)
                done = dccache("fleet", "replicas", "--all", "3", DCCACHE_SERVERS=f"{urls[0]}?socket_timeout=20")
                wait_for_more_rounds(loads)
            finally:
                is_over.set()
            assert [load.result() for load in loads] == [None, None]
            assert done.returncode == 0, done

            for worker in (old, new):
                worker.sees("cache.replicas", 3)
            for server in servers:
                assert len(server.ask("KEYS", "dcc:row:*")) == len(server.ask("KEYS", "tasks:row:*")) == len(KEYS)
            assert connect(urls).get_value("visits") == sum(rounds.values())
