"""In a Cluster, the staging key of a large value is in the slot of its key."""

import random

import pytest

from support import topologies

VALUE = random.Random(1).randbytes(100_000)
KEYS = ["plain", "{tag}ged", "open{brace", "{}empty", "~ours"]


def renames(cluster):
    stats = [node.info("commandstats").get("cmdstat_rename", "calls=0,") for node in cluster.primaries]
    return sum(int(line.split(",")[0].removeprefix("calls=")) for line in stats)


@pytest.mark.parametrize(("prefix", "is_staged"), [("large:", True), ("{large}:", True), ("large{}:", False)])
def test_large_values_are_stored_in_any_slot(cluster, connect, prefix, is_staged):
    cache, before = connect(cluster.url, prefix=prefix, near=None), renames(cluster)
    assert cache.put_many(dict.fromkeys(KEYS, VALUE)) == []
    assert [cache.get_value(key) for key in KEYS] == [VALUE] * len(KEYS)
    assert renames(cluster) - before == len(KEYS) * is_staged


def test_large_value_is_stored_while_its_slot_migrates(cluster, connect, options):
    cache = connect(cluster.url, near=None)
    slot = topologies.slot_of("moving")
    source = cluster.owner(slot)
    target = next(node for node in cluster.primaries if node is not source)
    assert cache.put("{moving}old", 1)
    target.ask("CLUSTER", "SETSLOT", slot, "IMPORTING", source.id)
    source.ask("CLUSTER", "SETSLOT", slot, "MIGRATING", target.id)
    try:
        for key in ("{moving}old", "{moving}new"):
            assert cache.put(key, VALUE)
            assert cache.get_value(key) == VALUE
        assert source.ask("CLUSTER", "GETKEYSINSLOT", slot, 10) == [f"{options['prefix']}{{moving}}old".encode()]
    finally:
        cache.close()
        cluster.flush()
        for node in (source, target):
            node.ask("CLUSTER", "SETSLOT", slot, "STABLE")
