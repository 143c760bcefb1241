"""`Cache.lock` across processes, and in an outage.

For a long run, set DCC_LOCKED_UPDATES=100000 and pass `-o faulthandler_timeout=0`.
"""

import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor

import pytest

from distributed_consistent_cache import Cache, CacheError, NoLiveNodeError, QuorumError
from support.connecting import TIMEOUT_SECONDS

PROCESSES = 4
UPDATES = int(os.environ.get("DCC_LOCKED_UPDATES", "1000"))


def open_url(url):
    # The adaptive near cache would soon drop a key that changes so often.
    return Cache.from_url(url, timeout=TIMEOUT_SECONDS, connect_timeout=60, near_adaptive=False)


def update(url, updates):
    with open_url(url) as cache:
        cache.incr("ready")
        while cache.get_value("ready") < PROCESSES:
            time.sleep(0.01)

        for _ in range(updates):
            # It puts the number into the near cache, and lets another process take the lock.
            cache.get_value("count")
            time.sleep(0.0005)

            with cache.lock("count", ttl=60):
                cache.set("count", cache.get_value("count", 0) + 1)


@pytest.mark.fault
@pytest.mark.parametrize("place", ["server", "local"])
def test_processes_lose_no_update(start_server, place):
    url = start_server().url if place == "server" else f"local://locks-{os.getpid()}?nodes=3"
    each = UPDATES // PROCESSES

    with open_url(url) as cache, ProcessPoolExecutor(PROCESSES, multiprocessing.get_context("spawn")) as pool:
        for call in [pool.submit(update, url, each) for _ in range(PROCESSES)]:
            call.result()
        assert cache.get_value("count") == each * PROCESSES


def test_each_method_raises_while_the_server_is_down(start_server):
    server = start_server()
    with open_url(server.url) as cache:
        held = cache.lock("held", ttl=600)
        assert held.acquire()
        server.kill()

        for call in (held.locked, held.owned, held.extend, held.release, cache.lock("other", ttl=600).acquire):
            with pytest.raises((NoLiveNodeError, QuorumError)):
                call()


def test_holder_can_extend_and_release_on_a_server_that_refuses_writes(start_server):
    server = start_server()
    with open_url(server.url) as cache:
        with cache.lock("held", ttl=600) as held:
            server.ask("CONFIG", "SET", "maxmemory-policy", "noeviction")
            server.ask("CONFIG", "SET", "maxmemory", "1")
            held.extend()
            assert not cache.lock("held", ttl=600).acquire(blocking=False)

        assert not held.locked()
        with pytest.raises(CacheError, match="no room"):
            cache.lock("other", ttl=600).acquire(blocking=False)
