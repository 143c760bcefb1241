"""While the nodes have room, the markers of writes that a replica missed cost no live key when it returns."""

import pytest

from distributed_consistent_cache import Cache, ManualClock

ROWS = {f"new:{number}": "row" for number in range(500)}

# Their markers take well over an eighth of a node.
OLD_KEYS = [f"old:{number}" for number in range(5000)]


def assert_rows_survive(cache):
    assert cache.sync().converged
    assert cache.get_many(ROWS) == dict.fromkeys(ROWS, ("row", 1))
    assert len(cache) == len(ROWS)


@pytest.mark.parametrize(("nodes", "replicas"), [(2, 2), (3, 3), (3, 2)])
@pytest.mark.parametrize("rows_first", [True, False])
def test_removes_during_a_partition_cost_no_live_key(nodes, replicas, rows_first):
    with Cache(nodes, replicas, gossip_interval=None) as cache:
        cache.put_many(dict.fromkeys(OLD_KEYS[:500], "removed later"), 5)
        cache.cut([0], range(1, nodes))
        if rows_first:
            cache.put_many(ROWS, 1)
        cache.remove_many(OLD_KEYS, 6)
        cache.put_many(ROWS, 1)
        cache.heal()

        assert_rows_survive(cache)


def test_removes_while_a_node_is_unreachable_cost_no_live_key():
    with Cache(3, 3, gossip_interval=None) as cache:
        cache.put_many(ROWS, 1)
        cache.fail_node(0, lose_memory=False)
        cache.remove_many(OLD_KEYS, 6)
        cache.recover_node(0)

        assert_rows_survive(cache)
        assert [node.entries for node in cache.nodes()] == [len(ROWS)] * 3


def test_expiry_during_a_partition_costs_no_live_key():
    clock = ManualClock()
    with Cache(3, 3, gossip_interval=None, clock=clock) as cache:
        cache.cut([0], [1, 2])
        cache.put_many(dict.fromkeys(OLD_KEYS, 0), 6, ttl=1)
        clock.advance(2)
        for _ in range(10):
            cache.gossip()
        cache.put_many(ROWS, 1)
        cache.heal()

        assert_rows_survive(cache)


def test_tombstones_return_to_an_eighth_after_healing():
    with Cache(2, 2, gossip_interval=None) as cache:
        cache.cut([0], [1])
        cache.remove_many(OLD_KEYS, 6)
        assert all(node.marker_bytes > node.bytes_max / 8 for node in cache.nodes())

        cache.heal()
        for _ in range(10):
            cache.gossip()
        assert all(node.marker_bytes <= node.bytes_max / 8 for node in cache.nodes())


def test_tombstones_give_borrowed_space_back_before_a_value_is_evicted():
    with Cache(2, 2, gossip_interval=None, compression=None) as cache:
        cache.fail_node(0, lose_memory=False)
        cache.remove_many(OLD_KEYS, 6)
        cache.put_many(dict.fromkeys(ROWS, bytes(1500)), 7)

        assert (len(cache), cache.stats().evictions) == (len(ROWS), 0)


def test_tombstones_that_all_replicas_have_do_not_pile_up_behind_others():
    with Cache(3, 2, gossip_interval=None) as cache:
        keys = [f"old:{number}" for number in range(30_000)]
        cache.cut([0], [1])
        cache.remove_many([key for key in keys if cache.owners(key) == [0, 1]][:200], 6)
        cache.remove_many([key for key in keys if cache.owners(key) == [0, 2]], 6)

        node = cache.nodes()[0]
        assert node.marker_bytes < node.bytes_max / 7
