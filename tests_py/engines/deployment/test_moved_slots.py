"""The near cache after a Cluster's slot has changed its owner."""

from support.topologies import Cluster, poll, slot_of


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
