"""How many rounds gossip needs to spread a write."""

import pytest

from distributed_consistent_cache import Cache


@pytest.mark.parametrize(
    ("nodes", "replicas"), [(2, 2), (5, 3), (8, 2), (8, 8), (9, 3), (9, 9), (17, 5), (50, 3), (40, 40), (100, 2)]
)
def test_gossip_reaches_all_replicas_within_twelve_rounds(nodes: int, replicas: int) -> None:
    keys = [f"k{number}" for number in range(200)]
    with Cache(nodes, replicas, write_quorum="one", gossip_interval=None) as cache:
        for version in (1, 2):
            cache.put_many(dict.fromkeys(keys, version), timestamp=version)
            for _ in range(12):
                cache.gossip()
            assert all(cache.node(node).get(key)[1] == version for key in keys for node in cache.owners(key))
