"""`Cache.lock` across processes, in an outage, and when its messages are lost or late.

For a long run, set DCC_LOCKED_UPDATES=100000 and pass `-o faulthandler_timeout=0`.
"""

import asyncio
import contextlib
import multiprocessing
import os
import re
import socket
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from distributed_consistent_cache import AsyncCache, Cache, CacheError, NoLiveNodeError, QuorumError
from distributed_consistent_cache._locks import queue as lock_queue
from distributed_consistent_cache.testing import failing
from faults.proxy import Proxy, calls_script
from support.connecting import TIMEOUT_SECONDS, open_cache, wait_until_live
from support.counting import CountingProxy
from support.helpers import wait_until, wait_until_async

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


def test_lock_and_release_take_two_round_trips(start_server):
    def take_and_release(key):
        with cache.lock(key, ttl=600):
            pass

    with CountingProxy(start_server()) as proxy, open_cache(proxy.url) as cache:
        assert proxy.round_trips(take_and_release) == proxy.round_trips(take_and_release, take_and_release) == 2


def test_only_the_first_waiter_of_a_process_asks(start_server, monkeypatch):
    # A waiter asks for itself if its time ends before any attempt has, or if the first waiter is overdue.
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr(lock_queue, "time", clock)

    def tokens():
        """The waiter's token in each attempt."""
        return re.findall(rb" ([0-9a-f]{32})\x94", b"".join(proxy.messages))

    async def wait_in_vain(cache):
        waiters = asyncio.gather(*(AsyncCache(cache).lock("job", 600).acquire(timeout=300) for _ in range(200)))
        await wait_until_async(lambda: len(tokens()) >= 5)
        clock.monotonic = lambda: 300.0
        return await waiters

    with CountingProxy(start_server()) as proxy, open_cache(proxy.url) as cache, cache.lock("job", 600):
        proxy.messages.clear()
        assert not any(asyncio.run(wait_in_vain(cache)))
        assert len(set(tokens())) == 1


def test_busy_process_lets_another_have_the_lock(start_server):
    url = start_server().url
    is_done = threading.Event()

    def keep_busy(cache):
        while not is_done.is_set():
            with cache.lock("job", 600):
                time.sleep(0.3)

    with open_cache(url) as busy, open_cache(url) as other, ThreadPoolExecutor(3) as pool:
        workers = [pool.submit(keep_busy, busy) for _ in range(3)]
        lock = other.lock("job", 600, timeout=20)
        try:
            wait_until(lock.locked)
            with lock:
                is_done.set()
        finally:
            is_done.set()
        for worker in workers:
            worker.result()


def test_lock_that_one_replica_has_evicted_is_kept_extended_and_released(start_server):
    servers = [start_server() for _ in range(2)]
    with open_cache([server.url for server in servers], replicas=2) as cache:
        wait_until_live(cache)
        for number, server in enumerate(servers * 2):
            with cache.lock(f"job{number}", 600) as lock:
                assert server.ask("DEL", f"dcc:dcc:lock::job{number}") == 1
                assert not cache.lock(f"job{number}", 600).acquire(blocking=False)
                if number < len(servers):
                    lock.extend()
            assert not lock.locked()


class Intercepting(Proxy):
    """When armed, it stops the next write of a lock, or the reply to it."""

    stops = None
    stopped = None

    def forward(self, piece):
        if self.stops is None or not calls_script(piece, b"dcc:lock::"):
            return piece

        stops, self.stops = self.stops, None
        self.stalled = "replies"
        self.stopped = piece
        return piece if stops == "reply" else b""


@pytest.fixture(params=[1, 3], ids=["server", "fleet"])
def site(request, start_server):
    """A cache whose links can fail, and that of another worker."""
    servers = [start_server() for _ in range(request.param)]
    with contextlib.ExitStack() as stack:
        proxies = [stack.enter_context(Intercepting(server.socket, f"{server.socket}-proxy")) for server in servers]
        other = stack.enter_context(open_cache([server.url for server in servers]))
        cache = stack.enter_context(open_cache([f"{server.url}-proxy" for server in servers]))
        wait_until_live(cache)
        yield SimpleNamespace(cache=cache, other=other, proxies=proxies)


@contextlib.contextmanager
def failed(site, call, stops):
    """Run a call whose first write of a lock gets no reply. All links are cut during the block."""
    for proxy in site.proxies:
        proxy.stops = stops

    def cut():
        wait_until(lambda: any(proxy.stopped for proxy in site.proxies))
        for proxy in site.proxies:
            proxy.stops = None
            proxy.drop_silently()
            proxy.cut()

    with ThreadPoolExecutor(1) as pool:
        pool.submit(cut)
        with pytest.raises(CacheError):
            call()
    yield

    for proxy in site.proxies:
        proxy.heal()
    assert site.cache.wait_for_invalidations(60)


def deliver_late(site):
    for proxy in site.proxies:
        if proxy.stopped:
            with socket.socket(socket.AF_UNIX) as line:
                line.settimeout(60)
                line.connect(proxy.target)
                line.sendall(proxy.stopped)
                assert not line.recv(1 << 16).startswith(b"-")


@pytest.mark.fault
@pytest.mark.parametrize("stops", ["request", "reply"])
@pytest.mark.parametrize("step", ["acquire", "release"])
def test_call_without_a_reply_leaves_the_lock_free(site, step, stops):
    lock = site.cache.lock("job", 600)
    if step == "release":
        assert lock.acquire()

    with failed(site, getattr(lock, step), stops):
        pass
    deliver_late(site)

    assert site.other.lock("job", 600).acquire(blocking=False)
    if step == "release":
        # The call may be repeated, and spares the next holder.
        wait_until_live(site.cache)
        lock.release()
        assert lock.locked()


@pytest.mark.fault
@pytest.mark.parametrize("step", ["acquire", "release"])
def test_retry_spares_the_lock_of_another_holder(site, step):
    lock = site.cache.lock("job", 600)
    other = site.other.lock("job", 600)
    if step == "release":
        assert lock.acquire()

    with failed(site, getattr(lock, step), "request"):
        site.other.delete("dcc:lock::job")
        assert other.acquire(blocking=False)
    deliver_late(site)

    other.release()


@pytest.mark.parametrize("ahead", [0, 1])
def test_retry_does_not_trust_a_newer_record_on_one_replica(start_server, ahead):
    """That record may be an attempt on a replica that has just resumed, which its caller will take back."""
    servers = [start_server() for _ in range(2)]
    name = "dcc:dcc:lock::job"
    with open_cache([server.url for server in servers], replicas=2) as cache:
        wait_until_live(cache)
        lock = cache.lock("job", 600)
        assert lock.acquire()
        held = servers[0].ask("GET", name)

        with failing(cache):
            with pytest.raises(CacheError):
                lock.release()
            # The header of another token, with a later timestamp.
            stamp = (2 * cache.now()).to_bytes(8)
            servers[ahead].ask("SET", name, held[:2] + stamp + held[10:18] + b"digest" + held[24:])

        assert cache.wait_for_invalidations(60)
        assert servers[1 - ahead].ask("GET", name) != held
