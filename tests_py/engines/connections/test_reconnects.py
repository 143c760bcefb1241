"""What calls see while a connection is opened again."""

import asyncio
import contextlib
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import AsyncCache, QuorumError
from faults.proxy import Proxy
from support.helpers import wait_until
from support.topologies import HOST


@pytest.mark.parametrize("closed", [1, 2])
@pytest.mark.parametrize("caller", ["thread", "task"])
def test_sessions_counters_and_locks_survive_closed_handshakes(start_server, stack, connect, caller, closed):
    server = start_server()
    proxy = stack.enter_context(Proxy(server.socket))
    cache = connect(f"redis://{HOST}:{proxy.port}", near=None)
    cache.set("session", "signed in")
    cache.set("counter", 1)
    assert cache.add("lock", "first")

    proxy.to_close = closed
    if caller == "thread":
        server.ask("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        assert cache.get_value("session") == "signed in"
    else:
        # A new event loop opens its own connection.
        assert asyncio.run(AsyncCache(cache).get_value("session")) == "signed in"
    assert proxy.to_close == 0
    assert cache.incr("counter") == 2
    assert not cache.add("lock", "second")


@pytest.mark.timing
@pytest.mark.parametrize("server_count", [1, 2])
def test_threads_that_meet_a_closed_connection_together_all_hit(start_server, connect, server_count):
    """One thread's write fails while the commands of the others are queued behind it."""
    servers = [start_server() for _ in range(server_count)]
    cache = connect([server.url for server in servers], near=None)
    cache.set("session", "signed in")

    def close_connections():
        for server in servers:
            server.ask("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")

    barrier = threading.Barrier(8, close_connections, timeout=60)

    def read(_):
        barrier.wait()
        return cache.get_value("session")

    with ThreadPoolExecutor(barrier.parties) as pool:
        assert set(pool.map(read, range(1000 * barrier.parties))) == {"signed in"}


@pytest.mark.fault
def test_first_increments_of_threads_work_after_an_idle_connection_was_closed(start_server, connect):
    """An increment cannot be retried, so each thread must find out before it sends."""
    server = start_server()
    cache = connect(server.url, near=None)
    rounds = 150

    def close_connections():
        server.ask("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        time.sleep(0.02)

    barrier = threading.Barrier(8, close_connections, timeout=60)

    def count(_):
        barrier.wait()
        with contextlib.suppress(QuorumError):
            cache.incr("counter")

    with ThreadPoolExecutor(barrier.parties) as pool:
        list(pool.map(count, range(rounds * barrier.parties)))
    assert cache.get_value("counter") == rounds * barrier.parties


@pytest.mark.fault
def test_server_that_closes_the_connection_at_each_heartbeat_is_not_called_unheard(start_server, stack, connect):
    class ClosingProxy(Proxy):
        closes = False

        def forward(self, piece):
            if self.closes and b"\r\nTIME\r\n" in piece and b"SETNAME" not in piece:
                raise ConnectionResetError
            return piece

    proxy = stack.enter_context(ClosingProxy(start_server().socket))
    cache = connect(f"redis://{HOST}:{proxy.port}", near=None)
    cache.set("session", "signed in")

    proxy.closes = True
    wait_until(lambda: cache.servers()[0].state == "down")
    assert cache.servers()[0].trouble == "it did not answer the last request"


@pytest.mark.fault
def test_a_log_filter_that_uses_the_cache_does_not_wait_for_its_own_connection_attempt(start_server, stack, connect):
    """Filters that limit the rate of messages keep their counts in the cache."""
    server = start_server()
    cache, waits = connect(server.url, near=None), []

    def read_count(record):
        if "the server is down" in record.getMessage():
            began = time.monotonic()
            cache.get_value("count")
            waits.append(time.monotonic() - began)
        return True

    logger = logging.getLogger("distributed_consistent_cache.wire.link")
    logger.addFilter(read_count)
    stack.callback(logger.removeFilter, read_count)
    server.kill()
    wait_until(lambda: cache.get_value("row") is None and waits)
    # An attempt may take 60 s.
    assert max(waits) < 30
