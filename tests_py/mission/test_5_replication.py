"""Each entry is on `replicas` nodes. Consistent hashing spreads the keys evenly, and a new node takes only its share.

On servers, a write goes to all replicas at once, and by default one of them must acknowledge it.
There the placement is stored data, and `add_node` waits 3 seconds until all clients know the new ring.
"""

from collections import Counter

import pytest

from .deployments import holders

KEYS = [f"key:{number}" for number in range(3000)]


def first_owners(cache):
    return [cache.owners(key)[0] for key in KEYS]


def test_keys_are_spread_evenly(deployment):
    loads = Counter(first_owners(deployment.open(nodes=5, replicas=1)))

    assert len(loads) == 5
    assert max(loads.values()) < 1.35 * len(KEYS) / 5


def test_equal_caches_place_keys_alike(deployment):
    one = deployment.open(nodes=3, replicas=1)
    other = deployment.open(nodes=3, replicas=1)

    assert first_owners(one) == first_owners(other)


def test_cache_with_one_more_node_places_most_keys_alike(deployment):
    five = first_owners(deployment.open(nodes=5, replicas=1))
    six = first_owners(deployment.open(nodes=6, replicas=1))

    moved = sum(before != after for before, after in zip(five, six, strict=True))
    # With `hash % N`, five keys in six would move.
    assert 0 < moved < 2 * len(KEYS) / 6


@pytest.mark.slow
def test_added_node_takes_its_share_and_no_key_is_lost(deployment):
    cache = deployment.open(nodes=3, replicas=1)
    cache.put_many(dict.fromkeys(KEYS, "value"), 1)
    before = first_owners(cache)

    added = deployment.add_node(cache)

    after = first_owners(cache)
    moved = sum(old != new for old, new in zip(before, after, strict=True))
    assert len(KEYS) / 8 < after.count(added) <= moved < 2 * len(KEYS) / 4
    assert len(cache.get_many(KEYS)) == len(KEYS)


@pytest.mark.parametrize("replicas", [1, 2, 4])
def test_entry_is_on_exactly_its_replicas(deployment, replicas):
    cache = deployment.open(nodes=4, replicas=replicas)

    for key in KEYS[:30]:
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
