"""A full node does not evict a held lock, unless locks take more than their share of it."""

import random
from typing import Any

import pytest

from distributed_consistent_cache import Cache

ROW = random.Random(1).randbytes(1000)
TTL = 3_600


def write_rows(cache: Cache, rows: range) -> None:
    for number in rows:
        cache.put(f"row:{number}", ROW, 1)


def hold(cache: Cache, count: int) -> list[Any]:
    locks = [cache.lock(f"job:{number}", TTL) for number in range(count)]
    assert all(lock.acquire(blocking=False) for lock in locks)
    return locks


@pytest.mark.parametrize(("options", "count"), [({}, 1), ({}, 700), ({"node_entries": 100}, 12)])
@pytest.mark.parametrize(("nodes", "replicas"), [(1, 1), (5, 3)])
def test_locks_outlast_many_turnovers(nodes: int, replicas: int, options: dict[str, int], count: int) -> None:
    with Cache(nodes, replicas, **options) as cache:
        locks = hold(cache, count)
        write_rows(cache, range(8_000))

        assert "row:5000" not in cache
        assert [lock.owned() for lock in locks] == [True] * count
        assert not cache.lock("job:0", TTL).acquire(blocking=False)


@pytest.mark.parametrize("rows_after", [900, 1_300, 2_000])
def test_locks_outlast_failures_and_resizes_of_a_full_cache(rows_after: int) -> None:
    with Cache(4, 2) as cache:
        write_rows(cache, range(3_000))
        locks = hold(cache, 50)
        write_rows(cache, range(3_000, 3_000 + rows_after))

        for node in range(4):
            cache.fail_node(node)
            cache.sync()
            cache.recover_node(node)
            cache.sync()
        cache.remove_node(0)
        cache.remove_node(1)

        assert [lock.owned() for lock in locks] == [True] * 50


def test_locks_outlast_a_removal_during_an_outage() -> None:
    with Cache(4, 2, "128KiB", gossip_interval=None) as cache:
        locks = [cache.lock(f"L{number}", TTL) for number in range(30)]
        assert all(lock.acquire(blocking=False) for lock in locks)

        keys = (f"k{number}" for number in range(1000))
        steps = [
            (200, cache.add_node),
            (0, lambda: cache.remove_node(3)),
            (400, cache.add_node),
            (400, lambda: cache.fail_node(0)),
            (0, lambda: cache.remove_node(3)),
        ]
        for writes, change in steps:
            for _ in range(writes):
                cache.set(next(keys), ROW[:200])
            change()
            cache.sync()

        assert [lock.owned() for lock in locks] == [True] * 30


def test_locks_outlast_the_replacement_of_the_last_live_node() -> None:
    with Cache(3, 3, gossip_interval=None) as cache:
        locks = hold(cache, 50)
        write_rows(cache, range(500))
        cache.fail_node(0)
        cache.fail_node(2)
        cache.add_node()
        cache.sync()
        write_rows(cache, range(500, 1_500))
        cache.remove_node(1)

        assert [lock.owned() for lock in locks] == [True] * 50


def test_leaked_locks_leave_most_of_the_node_to_entries() -> None:
    with Cache(1, 1) as without_locks, Cache(1, 1) as cache:
        write_rows(without_locks, range(3_000))
        locks = hold(cache, 10_000)
        write_rows(cache, range(3_000))

        assert len(cache) > 0.75 * len(without_locks)
        assert sum(lock.owned() for lock in locks) < 1_500


def test_node_of_one_entry_gives_up_its_lock_for_a_value() -> None:
    with Cache(1, 1, node_entries=1) as cache:
        (lock,) = hold(cache, 1)
        assert cache.put("row", ROW)
        assert (cache.get_value("row"), lock.owned()) == (ROW, False)
