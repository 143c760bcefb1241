"""A thousand threads share one cache, and a slow call does not hold the GIL.

This is the same on servers. The tests give them a long timeout, because a busy machine can leave a server silent.
"""

import os
import sys
import threading
import time

from support.helpers import wait_until

THREADS = 1000


def test_thousand_threads_read_their_own_writes(cache, run_threads):
    def work(number):
        key = f"key:{number}"
        assert cache.put(key, number, 1)
        assert cache.get(key) == (number, 1)
        assert cache.remove(key, 2)
        return cache.get(key)

    assert run_threads(THREADS, work) == [(None, -1)] * THREADS


def test_highest_timestamp_of_thousand_threads_wins_on_every_replica(cache, run_threads):
    def work(number):
        cache.put("key", f"version {number}", number)
        value, timestamp = cache.get("key")
        assert value == f"version {timestamp}"
        assert timestamp >= number

    run_threads(THREADS, work)

    assert [cache.node(node).get("key") for node in cache.owners("key")] == [("version 999", 999)] * 2


def test_other_threads_run_during_a_slow_call(deployment):
    cache = deployment.open(nodes=2, replicas=2, node_capacity="64MiB")
    large = os.urandom(4 << 20)
    ticks = []
    is_over = threading.Event()

    def tick():
        while not is_over.is_set():
            ticks.append(None)
            time.sleep(0.0001)

    def ticks_during_a_put():
        before = len(ticks)
        cache.put("key", large)
        return len(ticks) - before

    interval = sys.getswitchinterval()
    # Python itself now takes the GIL from no thread, so the other one runs only if the call releases it.
    sys.setswitchinterval(100)
    ticker = threading.Thread(target=tick)
    ticker.start()
    try:
        wait_until(lambda: ticks_during_a_put() > 0)
    finally:
        sys.setswitchinterval(interval)
        is_over.set()
        ticker.join()
