"""When nodes fail, the others continue. A node that returns is resynchronised.

In the process, another node takes over all keys of a failed one. On servers, the remaining replicas serve them, and
another server stands in only while all replicas of a key are down. On a fleet, the operator stops and starts servers.
"""

import pytest

from .deployments import MISS

ROWS = {f"row:{number}": number for number in range(60)}


@pytest.fixture
def open_cache(deployment):
    """Without the near cache, each read shows what the servers have."""
    options = {"near": None} if deployment.is_on_servers else {}
    return lambda nodes, replicas: deployment.open(nodes, replicas, **options)


def test_entries_survive_the_failure_of_all_but_one_replica(deployment, open_cache):
    cache = open_cache(nodes=5, replicas=3)
    cache.put_many(ROWS, 1)

    deployment.fail(cache, 0)
    deployment.fail(cache, 1)

    assert [cache.get(key) for key in ROWS] == [(value, 1) for value in ROWS.values()]


@pytest.mark.parametrize(("nodes", "replicas"), [(3, 1), (5, 2)])
def test_other_nodes_continue_when_all_replicas_of_a_key_are_down(deployment, open_cache, nodes, replicas):
    cache = open_cache(nodes, replicas)
    for node in range(replicas):
        deployment.fail(cache, node)

    for key, value in ROWS.items():
        assert cache.put(key, value, 1)
        assert cache.get(key) == (value, 1)


@pytest.mark.parametrize("replicas", [1, 2])
def test_recovered_node_has_the_writes_and_removes_that_it_missed(deployment, open_cache, replicas):
    cache = open_cache(nodes=3, replicas=replicas)
    cache.put_many(ROWS, 1)
    kept, changed, removed, *_ = (key for key in ROWS if 0 in cache.owners(key))

    deployment.fail(cache, 0)
    cache.put(changed, "new", 2)
    cache.remove(removed, 2)
    deployment.recover(cache, 0)

    node = cache.node(0)
    assert (node.get(changed), node.get(removed)) == (("new", 2), MISS)
    # With one replica, the crash has lost this entry.
    assert node.get(kept) == ((ROWS[kept], 1) if replicas == 2 else MISS)


def test_restart_of_each_node_in_turn_loses_nothing(deployment, open_cache):
    cache = open_cache(nodes=3, replicas=2)
    cache.put_many(ROWS, 1)

    for node in range(3):
        deployment.fail(cache, node)
        deployment.recover(cache, node)

    assert cache.get_many(ROWS) == {key: (value, 1) for key, value in ROWS.items()}
