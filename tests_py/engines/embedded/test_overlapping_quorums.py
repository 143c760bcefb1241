"""Overlapping quorums find no deleted or replaced value, even after full nodes have lost the markers that hide it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from distributed_consistent_cache import Cache

KEYS = [f"session:{number}" for number in range(60)]
PAGE = bytes(200)


@pytest.fixture(params=["deleted", "replaced"])
def cache(request: pytest.FixtureRequest) -> Iterator[Cache]:
    """A full cache in which only the third replica of each key has a value, and that value is outdated."""
    with Cache(
        node_capacity=128 << 10,
        write_quorum="majority",
        read_quorum="majority",
        compression=None,
        gossip_interval=None,
    ) as cache:
        cache.put_many({f"page:{number}": PAGE for number in range(1_000)})
        cache.put_many(dict.fromkeys(KEYS, 7))
        cache.sync()
        # Enough reads to make the values hot.
        for key in KEYS * 20:
            assert cache.get(key)[0] == 7

        for key in KEYS:
            if request.param == "deleted":
                cache.delete(key)
            else:
                cache.set(key, 8)
        for number in range(3_000):
            if request.param == "deleted":
                cache.delete(f"absent:{number}")
            else:
                write_beside_the_old_values(cache, f"other:{number}")

        assert any(cache.node(cache.owners(key)[2]).get(key)[0] == 7 for key in KEYS)
        yield cache


def write_beside_the_old_values(cache: Cache, key: str) -> None:
    """Writes a key unless node 0 would get it, so that node 0 evicts nothing."""
    if 0 not in cache.owners(key)[:2]:
        cache.set(key, PAGE)


def test_reads_miss_a_value_that_a_lost_marker_has_replaced(cache: Cache) -> None:
    assert [key for key in KEYS if cache.get(key)[0] == 7] == []
    assert [key for key in KEYS if cache.get(key, read_quorum="all")[0] == 7] == []
    assert sorted(cache.get_many(KEYS)) == sorted(key for key in KEYS if cache.get(key)[0] == 8)


def test_scans_list_only_the_keys_that_a_read_finds(cache: Cache) -> None:
    listed = set(cache)
    assert len(cache) == len(listed)
    assert [key for key in KEYS if key in listed] == [key for key in KEYS if cache.get(key)[0] == 8]


def test_snapshot_leaves_out_a_value_that_a_lost_marker_has_replaced(cache: Cache, tmp_path: Path) -> None:
    cache.save(tmp_path / "snapshot")
    with Cache.load(tmp_path / "snapshot", node_capacity=1 << 20) as loaded:
        assert [key for key in KEYS if loaded.get(key)[0] == 7] == []
        assert len(loaded) == len(cache) > 300


def test_conditional_calls_treat_a_replaced_value_as_absent(cache: Cache) -> None:
    outdated = [key for key in KEYS if cache.get(key)[0] != 8 and cache.node(cache.owners(key)[2]).get(key)[0] == 7]
    assert len(outdated) >= 3

    assert not cache.touch(outdated[0], 60)
    assert cache.add(outdated[1], 1)
    assert cache.incr(outdated[2]) == 1


def test_new_node_brings_back_no_value_that_a_lost_marker_has_replaced(cache: Cache) -> None:
    cache.add_node()
    assert [key for key in KEYS if cache.get(key)[0] == 7] == []


def test_value_that_was_written_after_the_loss_hits_although_a_replica_lacks_it(cache: Cache) -> None:
    # Write times are rounded, so move away from the loss.
    for _ in range(200):
        cache.put("filler", 0)

    keys = [f"late:{number}" for number in range(20)]
    for key in keys:
        cache.node(cache.owners(key)[2]).put(key, 1)
    assert len(cache.get_many(keys)) == len(keys)


@pytest.mark.parametrize("swap", ["put", "remove"])
def test_swap_of_a_deleted_or_replaced_value_fails_and_changes_nothing(cache: Cache, swap: str) -> None:
    copies = {key: cache.node(cache.owners(key)[2]).get(key) for key in KEYS}
    outdated = {key: timestamp for key, (value, timestamp) in copies.items() if value == 7}
    assert len(outdated) >= 20

    for key, seen in outdated.items():
        before = cache.get(key)
        assert not (cache.compare_and_put(key, 9, seen) if swap == "put" else cache.compare_and_remove(key, seen))
        assert cache.get(key) == before


@pytest.mark.parametrize("call", ["replace", "pop"])
def test_replace_and_pop_act_only_on_the_value_that_a_read_finds(cache: Cache, call: str) -> None:
    for key in KEYS:
        value, _ = cache.get(key)
        if call == "replace":
            assert cache.replace(key, 9) == (value == 8)
        else:
            assert cache.pop(key)[0] == value != 7


def test_swap_fails_when_only_the_first_replica_has_missed_a_write() -> None:
    with Cache(3, 3, write_quorum=1, read_quorum="all", gossip_interval=None) as cache:
        cache.put("key", "old", 1, write_quorum="all")
        cache.node(cache.owners("key")[1]).put("key", "new", 2)

        assert not cache.compare_and_put("key", "from old", 1)
        assert not cache.compare_and_remove("key", 1)
        assert cache.get("key") == ("new", 2)
        assert (cache.stats().puts_refused, cache.stats().removes_refused) == (1, 1)


@pytest.mark.parametrize("swap", ["put", "remove"])
def test_swap_fails_when_only_the_first_replica_has_evicted_a_newer_value(swap: str) -> None:
    with Cache(3, 2, node_capacity=64 << 10, compression=None, gossip_interval=None) as cache:
        cache.put("key", "old")
        _, seen = cache.get("key")
        cache.put("key", "new")
        cache.sync()

        first, second = cache.owners("key")
        for key in map(str, range(3_000)):
            if second not in cache.owners(key):
                cache.put(key, PAGE)
        assert cache.node(first).get("key") == (None, -1)

        assert not (cache.compare_and_put("key", 9, seen) if swap == "put" else cache.compare_and_remove("key", seen))
        assert cache.get_value("key") == "new"
