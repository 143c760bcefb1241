"""Both sides of a network partition keep working, and converge on the newest version after it heals."""

import random
from typing import Any

import pytest

from distributed_consistent_cache import Cache
from support.helpers import owners_hold
from support.seeds import seeds

KEYS = [f"key {number}" for number in range(50)]


def split(nodes: int = 4, replicas: int = 4) -> tuple[Cache, list[int], list[int]]:
    cache = Cache(nodes, replicas, gossip_interval=None)
    left, right = list(range(nodes // 2)), list(range(nodes // 2, nodes))
    cache.put("before", "the cut", 1)
    cache.cut(left, right)
    return cache, left, right


def everywhere(cache: Cache, key: str, nodes: int = 4) -> list[tuple[Any, int]]:
    return [cache.node(node).get(key) for node in range(nodes)]


def test_nodes_show_a_partition_until_it_heals() -> None:
    with Cache(4, 2, gossip_interval=None) as cache:
        cache.cut([0], [1, 2])
        assert [node.cut_from for node in cache.nodes()] == [[1, 2], [0], [0], []]
        assert {node.state for node in cache.nodes()} == {"live"}
        assert "state='live', cut_from=[1, 2], entries=0" in repr(cache.nodes()[0])

        cache.remove_node(2)
        assert cache.nodes()[0].cut_from == [1]

        cache.heal()
        assert not any(node.cut_from for node in cache.nodes())
        assert "cut_from" not in repr(cache.nodes())


def test_each_side_of_a_partition_sees_only_its_own_writes() -> None:
    cache, left, right = split()
    assert cache.node(left[0]).put("key", "left", 5) is True
    assert cache.node(right[0]).put("key", "right", 4) is True
    assert everywhere(cache, "key") == [("left", 5)] * 2 + [("right", 4)] * 2
    assert everywhere(cache, "before") == [("the cut", 1)] * 4


@pytest.mark.parametrize(
    ("told_left", "told_right", "newest"),
    [
        (("put", "a", 5), ("put", "b", 4), ("a", 5)),
        (("put", "a", 4), ("put", "b", 5), ("b", 5)),
        (("put", "a", 5), ("remove", 4), ("a", 5)),
        (("put", "a", 4), ("remove", 5), (None, -1)),
        (("put", "a", 5), ("remove", 5), (None, -1)),
        (("remove", 4), ("remove", 5), (None, -1)),
        (("put", "a", 5), ("put", "a", 5), ("a", 5)),
        (("put", "a", 5), None, ("a", 5)),
        (None, ("remove", 5), (None, -1)),
    ],
)
@pytest.mark.parametrize("repair", ["sync", "gossip"])
def test_newest_version_reaches_all_nodes_after_healing(
    told_left: Any, told_right: Any, newest: Any, repair: str
) -> None:
    cache, left, right = split()
    for side, told in ((left, told_left), (right, told_right)):
        if told is not None and told[0] == "put":
            cache.node(side[0]).put("before", told[1], told[2])
        elif told is not None:
            cache.node(side[0]).remove("before", told[1])
    assert cache.sync().converged is False
    cache.heal()
    if repair == "sync":
        assert cache.sync().converged is True
    else:
        for _ in range(12):
            cache.gossip()
    assert everywhere(cache, "before") == [newest] * 4
    assert cache.get("before") == newest
    late = 4 if newest == (None, -1) else newest[1] - 1
    assert all(cache.node(node).put("before", "late", late) is False for node in range(4))


def test_a_timestamp_tie_across_a_partition_has_the_same_winner_on_every_node() -> None:
    cache, left, right = split()
    for number, key in enumerate(KEYS):
        assert cache.node(left[-1]).put(key, f"left {number}", 5) is True
        assert cache.node(right[-1]).put(key, f"right {number}", 5) is True
    cache.heal()
    assert cache.sync().converged
    for key in KEYS:
        assert everywhere(cache, key) == [cache.get(key)] * 4
    # Each side won some.
    assert {str(cache.get(key)[0]).split()[0] for key in KEYS} == {"left", "right"}


def test_a_caller_reaches_both_sides() -> None:
    cache, _, right = split()
    cache.node(right[0]).put("key", "right", 5)
    for key in KEYS:
        assert cache.put(key, 1, 1) is True
    # All are asked and the newest counts.
    assert cache.get("key", read_quorum="all") == ("right", 5)
    cache.fail_node(0)
    cache.fail_node(1)
    assert cache.get("key") == ("right", 5)
    # Of what the left side was told, nothing had got across.
    assert [cache.get(key) for key in KEYS if cache.get(key)[1] >= 0] == [(1, 1)] * len(cache.get_many(KEYS))


@pytest.mark.parametrize("seed", seeds(10, everyday=3))
def test_writes_converge_after_many_partitions(seed: int) -> None:
    rng = random.Random(seed)
    nodes = rng.randint(3, 7)
    cache = Cache(nodes, rng.randint(2, nodes), gossip_interval=None)
    newest: dict[str, tuple[int, bool]] = {}
    timestamps = iter(rng.sample(range(10_000), 2_000))
    for _ in range(8):
        members = rng.sample(range(nodes), nodes)
        at = rng.randint(1, nodes - 1)
        cache.cut(members[:at], members[at:])
        for _ in range(60):
            key, timestamp = rng.choice(KEYS), next(timestamps)
            node = cache.node(rng.choice(cache.owners(key)))
            is_put = rng.random() < 0.7
            if is_put:
                node.put(key, timestamp, timestamp)
            else:
                node.remove(key, timestamp)
            newest[key] = max(newest.get(key, (-1, False)), (timestamp, is_put))
            if rng.random() < 0.1:
                cache.gossip()
        if rng.random() < 0.7:
            cache.heal()
    cache.heal()
    assert cache.sync().converged
    for key, (timestamp, is_put) in newest.items():
        expected = (timestamp, timestamp) if is_put else (None, -1)
        assert owners_hold(cache, key) == [expected] * cache.replicas, key
    assert len(cache) == sum(is_put for _, is_put in newest.values())


def test_superseded_write_fetches_the_newer_version() -> None:
    for told_late in ("put", "remove"):
        cache = Cache(2, 2, gossip_interval=None)
        cache.cut([0], [1])
        cache.node(1).put("key", "newer", 9)
        cache.heal()
        if told_late == "put":
            assert cache.node(0).put("key", "older", 5) is False
        else:
            assert cache.node(0).remove("key", 5) is False
        assert cache.sync().converged
        assert owners_hold(cache, "key") == [("newer", 9)] * 2


def test_a_node_that_crashes_while_cut_off_from_some_catches_up_with_all_after_healing() -> None:
    cache, left, right = split()
    cache.node(right[0]).put("key", "right", 5)
    cache.fail_node(left[0])
    cache.recover_node(left[0])
    assert cache.node(left[0]).get("before") == ("the cut", 1)
    assert cache.node(left[0]).get("key") == (None, -1)
    cache.heal()
    assert cache.sync().converged
    assert everywhere(cache, "key") == [("right", 5)] * 4


def test_partition_may_separate_only_two_nodes() -> None:
    cache = Cache(3, 3, gossip_interval=None)
    cache.cut([0], [1])
    cache.node(0).put("key", 1, 1)
    # Node 2 hears both, and what it has heard travels on.
    for _ in range(6):
        cache.gossip()
    assert everywhere(cache, "key", 3) == [(1, 1)] * 3


def test_partitions_accumulate_and_heal_removes_all() -> None:
    cache = Cache(3, 3, gossip_interval=None)
    cache.cut([0], [1])
    cache.cut([0], [2])
    cache.node(0).put("key", 1, 1)
    cache.sync()
    assert everywhere(cache, "key", 3) == [(1, 1), (None, -1), (None, -1)]
    cache.heal()
    cache.heal()
    assert cache.sync().converged
    assert everywhere(cache, "key", 3) == [(1, 1)] * 3


def test_an_empty_partition_changes_nothing() -> None:
    cache = Cache(3, 3, gossip_interval=None)
    cache.cut([], [])
    cache.cut([0, 1, 2], [])
    cache.put("key", 1, 1)
    assert everywhere(cache, "key", 3) == [(1, 1)] * 3
    assert cache.sync().converged


def test_node_forwards_keys_that_it_does_not_own() -> None:
    cache = Cache(5, 2, gossip_interval=None)
    stranger = next(node for node in range(5) if node not in cache.owners("key"))
    assert cache.node(stranger).put("key", "value", 5) is True
    assert owners_hold(cache, "key") == [("value", 5)] * 2
    assert cache.node(stranger).get("key") == (None, -1)
    assert cache.node(stranger).put("key", "older", 4) is False
    assert cache.node(stranger).remove("key", 6) is True
    assert cache.get("key") == (None, -1)
