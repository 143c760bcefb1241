"""Connections open in parallel, at the start and in a forked child."""

import os
import socket
import threading
import time

import pytest

from faults.proxy import Proxy
from support import topologies
from support.topologies import HOST, Cluster, poll

pytestmark = [pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")]

ROWS = {f"row:{number}": number for number in range(100)}


class Meeting:
    """Holds each handshake until one has begun at each of its proxies. Handshakes in turn would never get there."""

    def __init__(self):
        self._changed, self._missing, self.has_failed = threading.Condition(), set(), False

    def expect(self, proxies):
        self._missing = set(proxies)

    def join(self, proxy):
        with self._changed:
            if proxy in self._missing:
                self._missing.remove(proxy)
                self._changed.notify_all()
                self.has_failed |= not self._changed.wait_for(lambda: not self._missing, 15)

    def was_held(self):
        return not self._missing and not self.has_failed


class MeetingProxy(Proxy):
    def __init__(self, port, meeting):
        self._meeting = meeting
        super().__init__(port)

    def forward(self, piece):
        # The name of a connection for calls, not of a listener.
        if b"SETNAME\r\n$7\r\ndccache\r\n" in piece:
            self._meeting.join(self)
        return piece


def announce(cluster, proxies):
    """Make the cluster name these proxies instead of its primaries."""
    for node, proxy in zip(cluster.primaries, proxies, strict=True):
        node.ask("CONFIG", "SET", "cluster-announce-port", proxy.port, "cluster-node-timeout", 1000)

    def ports(node):
        return {primary[1] for _, _, primary in node.ask("CLUSTER", "SLOTS")}

    poll(lambda: all(ports(node) == {proxy.port for proxy in proxies} for node in cluster.nodes), "the new ports")
    cluster._settle()


def seconds_in_child(call):
    """Return how long `call` takes in a forked child. It must return a true value."""
    reader, writer = os.pipe()
    if (child := os.fork()) == 0:
        try:
            began = time.monotonic()
            if call():
                os.write(writer, str(time.monotonic() - began).encode())
        finally:
            os._exit(0)
    os.close(writer)
    os.waitpid(child, 0)
    with os.fdopen(reader) as result:
        return float(result.read())


def test_shards_are_connected_in_parallel_at_the_start_and_after_a_fork(stack, connect):
    cluster, meeting = stack.enter_context(Cluster()), Meeting()
    seed, *others = proxies = [stack.enter_context(MeetingProxy(node.port, meeting)) for node in cluster.primaries]
    announce(cluster, proxies)
    meeting.expect(others)
    cache = connect(f"redis://{HOST}:{seed.port}", near=None)
    assert meeting.was_held()
    assert cache.put_many(ROWS) == []
    meeting.expect(proxies)
    seconds_in_child(lambda: len(cache.get_many(ROWS)) == len(ROWS))
    assert meeting.was_held()


def test_members_of_a_fleet_are_connected_in_parallel(stack, connect):
    meeting, nodes = Meeting(), [topologies.Node('save ""') for _ in range(3)]
    proxies = [stack.enter_context(MeetingProxy(node.port, meeting)) for node in nodes]
    for node in nodes:
        stack.callback(node.close)
    meeting.expect(proxies)
    assert connect([f"redis://{HOST}:{proxy.port}" for proxy in proxies]).put("row", 1)
    assert meeting.was_held()


@pytest.mark.timing
@pytest.mark.parametrize("kind", ["cluster", "sentinels"])
def test_silent_hosts_add_one_connection_attempt(stack, connect, kind):
    silent = [f"{HOST}:{stack.enter_context(socket.create_server((HOST, 0))).getsockname()[1]}" for _ in range(4)]
    if kind == "cluster":
        url = [*(f"redis://{address}" for address in silent), topologies.shared_cluster().url]
    else:
        group = topologies.shared_sentinels()
        url = group.url_with(addresses=[*silent, *(sentinel.address for sentinel in group.sentinels)])
    began = time.monotonic()
    # An attempt takes four times `timeout`.
    assert connect(url, timeout=0.5).put("row", 1, ttl=1)
    seconds = time.monotonic() - began
    print(f"{kind} behind four silent hosts: {seconds:.2f} s, of which an attempt takes 2 s")
    assert seconds < 3


@pytest.mark.timing(alone=True)
def test_a_start_with_twelve_shards_takes_little_longer_than_with_two(stack, connect):
    """At 100 ms the round trips decide. For a figure, set DCC_LATENCY=0.02 on an idle machine, and pass `-s`."""
    urls, times, latency = {}, {2: [], 12: []}, float(os.environ.get("DCC_LATENCY", "0.1"))
    for shards in times:
        cluster = stack.enter_context(Cluster(ports=[None] * shards))
        proxies = [stack.enter_context(Proxy(node.port, latency=latency)) for node in cluster.primaries]
        announce(cluster, proxies)
        urls[shards] = f"redis://{HOST}:{proxies[0].port}"
    for shards in [*times] * 3:
        began = time.monotonic()
        with connect(urls[shards], timeout=2) as cache:
            assert cache.put_many(ROWS) == []
            start = time.monotonic() - began
            times[shards].append((start, seconds_in_child(lambda: len(cache.get_many(ROWS)) == len(ROWS))))
    for at, what in enumerate(["connect and put_many", "a forked child's get_many"]):
        two, twelve = (min(run[at] for run in times[shards]) for shards in times)
        print(f"{what}: {two:.3f} s with 2 shards, {twelve:.3f} s with 12")
        assert twelve <= 1.5 * two
