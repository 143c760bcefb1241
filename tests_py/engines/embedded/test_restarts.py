"""Data that fits survives any sequence of restarts, while fewer nodes are down than a key has replicas."""

import itertools
import random
from pathlib import Path

import pytest

from distributed_consistent_cache import Cache

NODE_BYTES = 1 << 20
VALUE = random.Random(1).randbytes(1000)
SHAPES = [(3, 2), (4, 3), (5, 3), (6, 4)]


def make_cache(nodes: int, replicas: int) -> Cache:
    return Cache(nodes, replicas, node_capacity=NODE_BYTES, gossip_interval=None)


def fill(cache: Cache, share: float) -> list[str]:
    """Writes keys until the fullest node has used this share of its capacity."""
    keys: list[str] = []
    while max(node.bytes_used for node in cache.nodes()) < share * NODE_BYTES:
        keys.append(f"k{len(keys)}")
        cache.put(keys[-1], VALUE, 1)
    assert cache.stats().evictions == 0
    return keys


def fail(cache: Cache, nodes: range) -> None:
    for node in nodes:
        cache.fail_node(node)
        assert cache.sync().converged


def restart(cache: Cache, nodes: range, *, lose_memory: bool = True) -> None:
    for node in nodes:
        cache.fail_node(node, lose_memory=lose_memory)
        cache.recover_node(node)
        assert cache.sync().converged


def lost(cache: Cache, keys: list[str]) -> list[str]:
    return [key for key in keys if key not in cache]


@pytest.mark.parametrize("lose_memory", [True, False])
@pytest.mark.parametrize("share", [0.85, 0.97])
@pytest.mark.parametrize(("nodes", "replicas"), SHAPES)
def test_rolling_restart_beside_failed_nodes_loses_nothing(
    nodes: int, replicas: int, share: float, lose_memory: bool
) -> None:
    with make_cache(nodes, replicas) as cache:
        keys = fill(cache, share)
        fail(cache, range(replicas - 2))
        restart(cache, range(replicas - 2, nodes), lose_memory=lose_memory)
        assert lost(cache, keys) == []


@pytest.mark.parametrize(("nodes", "replicas"), SHAPES)
def test_writes_during_an_outage_evict_no_last_copy(nodes: int, replicas: int) -> None:
    with make_cache(nodes, replicas) as cache:
        keys = fill(cache, 0.9)
        fail(cache, range(replicas - 1))
        for key in keys[::2]:
            cache.put(key, VALUE, 2)
        assert lost(cache, keys) == []


@pytest.mark.parametrize(("nodes", "replicas"), SHAPES)
def test_failures_lose_nothing_after_a_load_that_nearly_fills_the_nodes(
    nodes: int, replicas: int, tmp_path: Path
) -> None:
    with make_cache(nodes, replicas) as saved:
        keys = fill(saved, 0.98)
        saved.save(tmp_path / "snapshot")

    with Cache.load(tmp_path / "snapshot") as cache:
        fail(cache, range(replicas - 1))
        assert lost(cache, keys) == []


@pytest.mark.parametrize(("nodes", "replicas"), SHAPES)
def test_failures_lose_nothing_once_a_full_cache_has_room_again(nodes: int, replicas: int) -> None:
    with make_cache(nodes, replicas) as cache:
        keys = fill(cache, 0.85)
        others = [f"other{number}" for number in range(len(keys) // 2)]
        cache.put_many(dict.fromkeys(others, VALUE))
        assert cache.stats().evictions > 0
        cache.remove_many(others)
        cache.put_many(dict.fromkeys(keys, VALUE), 2)

        fail(cache, range(replicas - 1))
        assert lost(cache, keys) == []


@pytest.mark.parametrize("failing", list(itertools.permutations(range(3), 2)))
def test_newest_entries_survive_as_many_failures_as_replicas_after_a_restart_and_a_load(
    failing: tuple[int, int], tmp_path: Path
) -> None:
    with make_cache(3, 2) as saved:
        keys = fill(saved, 0.92)
        restart(saved, range(3))
        saved.save(tmp_path / "snapshot")

    with Cache.load(tmp_path / "snapshot") as cache:
        for node in failing:
            fail(cache, range(node, node + 1))
        assert lost(cache, keys[-200:]) == []
