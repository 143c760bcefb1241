"""After `sync()`, a replica with room has every entry that another one has. A full cache keeps its recent entries."""

import itertools
import random
from pathlib import Path

import pytest

from distributed_consistent_cache import Cache

NODE_BYTES = 128 << 10
VALUE = bytes(200)


def make_cache(nodes: int, replicas: int) -> Cache:
    return Cache(nodes, replicas, node_capacity=NODE_BYTES, compression=None, gossip_interval=None)


def fill_without_evicting(cache: Cache) -> list[str]:
    """Writes keys until the fullest node is nine tenths full."""
    keys: list[str] = []
    while max(node.bytes_used for node in cache.nodes()) < 0.9 * NODE_BYTES:
        keys.append(f"k{len(keys)}")
        cache.set(keys[-1], VALUE)
    assert cache.stats().evictions == 0
    return keys


def overfill(cache: Cache) -> list[str]:
    keys = [f"k{number}" for number in range(3_000)]
    for key in keys:
        cache.set(key, VALUE)
    return keys


def holders(cache: Cache, key: str) -> list[int]:
    return [node for node in cache.owners(key) if cache.node(node).get(key)[1] >= 0]


def missing_copies(cache: Cache, keys: list[str]) -> int:
    return sum(len(cache.owners(key)) - len(holders(cache, key)) for key in keys)


@pytest.mark.parametrize("lose_memory", [True, False])
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_every_copy_returns_after_two_failures_when_all_data_fits(order: tuple[int, int], lose_memory: bool) -> None:
    with make_cache(5, 3) as cache:
        keys = fill_without_evicting(cache)
        cache.fail_node(0)
        cache.sync()
        cache.fail_node(1, lose_memory=lose_memory)
        cache.sync()

        for node in order:
            cache.recover_node(node)
        assert cache.sync().converged
        assert missing_copies(cache, keys) == 0
        assert cache.sync().items == 0


def test_fallback_gets_what_it_refused_once_removes_make_room() -> None:
    with make_cache(3, 2) as cache:
        keys = fill_without_evicting(cache)
        cache.fail_node(0)
        cache.sync()
        # The tombstones below evict a few of the oldest entries.
        kept = keys[50::3]
        assert missing_copies(cache, kept) > 50

        for key in sorted(set(keys) - set(kept)):
            cache.delete(key)
        cache.sync()
        assert missing_copies(cache, kept) == 0
        assert sorted(cache) == sorted(kept)


def test_replicas_get_every_copy_when_a_new_node_replaces_a_failed_one() -> None:
    with make_cache(4, 2) as cache:
        keys = fill_without_evicting(cache)
        cache.fail_node(0)
        cache.remove_node(0)
        kept = [key for key in keys if key in cache]

        cache.add_node()
        cache.add_node()
        cache.sync()
        assert missing_copies(cache, kept) == 0


def test_entries_evicted_during_an_outage_return_with_the_space() -> None:
    with make_cache(4, 3) as cache:
        keys = fill_without_evicting(cache)[100:]
        cache.fail_node(0)
        cache.sync()
        for number in range(100):
            cache.set(f"k{number}", VALUE + VALUE[:60])
        assert cache.stats().evictions > 0

        kept = [key for key in keys if key in cache]
        cache.recover_node(0)
        cache.sync()
        assert missing_copies(cache, kept) == 0


@pytest.mark.parametrize("history", ["restart", "load", "replace"])
@pytest.mark.parametrize("failing", list(itertools.permutations(range(3), 2)))
def test_newest_entries_survive_two_failures_on_nodes_that_have_not_evicted(
    history: str, failing: tuple[int, int], tmp_path: Path
) -> None:
    cache = make_cache(3, 2)
    newest = overfill(cache)[-100:]
    if history == "load":
        cache.save(tmp_path / "snapshot")
        cache.close()
        cache = Cache.load(tmp_path / "snapshot", gossip_interval=None)

    with cache:
        for node in range(3):
            if history == "restart":
                cache.fail_node(node)
                cache.recover_node(node)
            elif history == "replace":
                cache.remove_node(node)
                cache.add_node()

        for node in failing:
            cache.fail_node(node)
            assert cache.sync().converged
        assert [key for key in newest if key not in cache] == []


def test_repeated_failures_lose_nothing_when_all_data_fits() -> None:
    chance = random.Random(1)
    with make_cache(5, 3) as cache:
        keys = fill_without_evicting(cache)
        for _ in range(6):
            down = chance.sample(range(5), 2)
            for node in down:
                cache.fail_node(node)
                cache.sync()
            for node in down:
                cache.recover_node(node)
            cache.sync()
            assert missing_copies(cache, keys) == 0


def reload(cache: Cache, path: Path) -> Cache:
    with cache:
        cache.save(path)
    return Cache.load(path, gossip_interval=None)


@pytest.mark.parametrize("failing", list(itertools.permutations(range(3), 2)))
def test_newest_entries_survive_two_failures_after_a_load_that_evicted_nothing(
    failing: tuple[int, int], tmp_path: Path
) -> None:
    cache = make_cache(3, 2)
    keys = overfill(cache)
    # This leaves a little room on every node.
    for key in [key for key in keys if key in cache][:20]:
        cache.delete(key)

    with reload(cache, tmp_path / "snapshot") as loaded:
        assert loaded.stats().evictions == 0
        for node in failing:
            loaded.fail_node(node)
            assert loaded.sync().converged
        assert [key for key in keys[-100:] if key not in loaded] == []


def test_failure_loses_nothing_after_a_load_when_all_data_fits(tmp_path: Path) -> None:
    cache = make_cache(3, 2)
    keys = fill_without_evicting(cache)
    with reload(cache, tmp_path / "snapshot") as loaded:
        loaded.fail_node(0)
        loaded.sync()
        assert len(loaded) == len(keys)
