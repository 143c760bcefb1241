"""Reads and the near cache while a Cluster's slot changes its owner."""

import asyncio
import threading

from faults.proxy import Proxy
from support.connecting import TIMEOUT_SECONDS, open_async
from support.topologies import Cluster, poll, slot_of


class LateSharedConnection(Proxy):
    """Lets the threads' connection open between a task's first heartbeat and the reply to its `CLUSTER SLOTS`."""

    def __init__(self, target):
        self.has_asked_for_map, self.is_open, self.has_read = (threading.Event() for _ in range(3))
        self._shared = None
        super().__init__(target)

    def forward(self, piece):
        if b"LOAD" in piece and self._shared is None:
            self._shared = threading.current_thread()
            self.has_asked_for_map.wait(TIMEOUT_SECONDS)
        elif b"MYID" in piece and self._shared is threading.current_thread():
            # This heartbeat must not overtake the task's.
            self.is_open.set()
            self.has_read.wait(TIMEOUT_SECONDS)
        elif b"SLOTS" in piece:
            self.has_asked_for_map.set()
            self.is_open.wait(TIMEOUT_SECONDS)
        return piece


def test_first_read_from_a_new_node_is_a_hit_although_the_shared_connection_opens_meanwhile(options):
    async def read_after_migration():
        async with await open_async(cluster.url, near=None, **options) as cache:
            await cache.put("{moving}key", "value")
            cluster.start_migration([slot], source, target)
            value, _ = await cache.get("{moving}key")
            proxy.has_read.set()
            return value

    with Cluster() as cluster, LateSharedConnection(cluster.add_primary().port) as proxy:
        slot = slot_of("moving")
        source, target = cluster.owner(slot), cluster.primaries[-1]
        target.ask("CONFIG", "SET", "cluster-announce-port", proxy.port)
        poll(lambda: f":{proxy.port}@".encode() in source.ask("CLUSTER", "NODES"), "the proxy's port")

        assert asyncio.run(read_after_migration()) == "value"
        assert proxy.is_open.is_set()


def test_near_cache_is_flushed_when_a_slot_moves(connect):
    with Cluster() as cluster, connect(cluster.url) as cache:

        def near_after_reading(key):
            cache.get(key)
            return cache.stats().near

        cache.put("{staying}key", 1)
        poll(lambda: near_after_reading("{staying}key").hits > 0 and cache.stats().near.hears_all, "a near hit")
        flushes = cache.stats().near.emptied

        slot = slot_of("moving")
        source = cluster.owner(slot)
        target = next(node for node in cluster.primaries if node is not source)
        cluster.start_migration([slot], source, target)
        cluster.finish_migration([slot], source, target)
        poll(lambda: near_after_reading("{moving}key").emptied > flushes, "the flush")
