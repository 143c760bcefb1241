"""A cache has 1 to 100 nodes, each with a memory limit of 1 MiB by default.

On servers the limit is `maxmemory`. An empty server needs more than 1 MiB, so `local://` gives each at least 8 MiB,
and 256 MiB by default.
"""

import os

import pytest

from distributed_consistent_cache import Cache, ValueTooLargeError

from .deployments import MISS

MIB = 1 << 20


@pytest.mark.parametrize("nodes", [1, 5, pytest.param(100, marks=pytest.mark.slow)])
def test_cache_has_the_number_of_nodes_that_was_asked_for(deployment, nodes):
    cache = deployment.open(nodes=nodes, replicas=1)

    assert [node.id for node in cache.nodes()] == list(range(nodes))
    assert cache.put("key", "value", 1)
    assert cache.get("key") == ("value", 1)


@pytest.mark.parametrize("nodes", [0, 101])
@pytest.mark.parametrize("location", ["memory://", "local://shop"])
def test_other_numbers_of_nodes_are_refused(location, nodes):
    with pytest.raises(ValueError, match="1 to 100"):
        Cache.from_url(f"{location}?nodes={nodes}")


def test_default_capacity(deployment):
    cache = deployment.open(nodes=2, replicas=1)

    assert [node.bytes_max for node in cache.nodes()] == [256 * MIB if deployment.is_on_servers else MIB] * 2


def test_nodes_evict_to_stay_within_their_capacity(deployment):
    cache = deployment.open(nodes=2, replicas=1, node_capacity="8MiB")
    value = os.urandom(50_000)

    for number in range(600):
        assert cache.put(f"key:{number}", value, 1)

    assert 0 < len(cache) * len(value) < 2 * 8 * MIB
    assert [node.bytes_max for node in cache.nodes()] == [8 * MIB] * 2
    if not deployment.is_on_servers:
        # A server evicts before each command, so the buffers of its clients can take it over the limit for a moment.
        assert all(node.bytes_used <= node.bytes_max for node in cache.nodes())


def test_value_larger_than_a_node_is_refused(deployment):
    cache = deployment.open(nodes=2, replicas=2, node_capacity="8MiB")
    cache.put("small", 1, 1)

    with pytest.raises(ValueTooLargeError):
        cache.put("large", os.urandom(9 * MIB), 1)

    assert (cache.get("large"), cache.get("small")) == (MISS, (1, 1))
