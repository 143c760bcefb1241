"""Each entry is stored on `replicas` nodes.

On servers, a write goes to all replicas at once, and by default one of them must acknowledge it.
"""

import pytest

from .deployments import holders

KEYS = [f"key:{number}" for number in range(30)]


@pytest.mark.parametrize("replicas", [1, 2, 4])
def test_entry_is_on_exactly_its_replicas(deployment, replicas):
    cache = deployment.open(nodes=4, replicas=replicas)

    for key in KEYS:
        cache.put(key, "value", 1)

        assert len(cache.owners(key)) == replicas
        assert holders(cache, key) == set(cache.owners(key))


def test_update_and_remove_reach_every_replica(cache):
    cache.put("key", "old", 1)

    cache.put("key", "new", 2)
    assert [cache.node(node).get("key") for node in cache.owners("key")] == [("new", 2)] * 2

    cache.remove("key", 3)
    assert holders(cache, "key") == set()


def test_more_replicas_than_nodes_are_refused(deployment):
    with pytest.raises(ValueError, match="replicas"):
        deployment.open(nodes=2, replicas=3)
