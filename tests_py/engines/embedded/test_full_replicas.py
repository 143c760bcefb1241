"""Replication on full in-process nodes: keys in use keep their copies, and repair keeps the LRU order."""

import asyncio
import random
import threading

import pytest

from distributed_consistent_cache import AsyncCache, Cache

VALUE = random.Random(1).randbytes(100)
HOT = [f"hot:{number}" for number in range(200)]


def new_cache(nodes, replicas):
    """A node holds about 1,250 entries."""
    return Cache(nodes, replicas, node_capacity="256KiB", gossip_interval=None)


def write(cache, prefix, count):
    keys = [f"{prefix}:{number}" for number in range(count)]
    for key in keys:
        cache.put(key, VALUE, 1)
    return keys


def copies(cache, key):
    return sum(owner.knows == "live" for owner in cache.explain(key).owners)


def missing(cache, keys):
    return [key for key in keys if copies(cache, key) == 0]


def restart_each(cache, nodes, lose_memory=True):
    for node in range(nodes):
        cache.fail_node(node, lose_memory=lose_memory)
        cache.sync()
        cache.recover_node(node)
        assert cache.sync().converged


READERS = {
    "get": lambda cache: [cache.get(key) for key in HOT],
    "get_many": lambda cache: cache.get_many(HOT),
    "get_or_compute": lambda cache: [cache.get_or_compute(key, pytest.fail, ttl=None) for key in HOT],
    "awaited": lambda cache: asyncio.run(read_awaited(cache)),
}


async def read_awaited(cache):
    await AsyncCache(cache).get_many(HOT)


@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
@pytest.mark.parametrize(("nodes", "replicas"), [(3, 2), (3, 3), (5, 3)])
def test_writes_alone_keep_keys_in_use_on_every_replica(read, nodes, replicas):
    with new_cache(nodes, replicas) as cache:
        cache.put_many(dict.fromkeys(HOT, VALUE), 1)
        for turn in range(15):
            read(cache)
            cache.put_many({f"cold:{turn}:{number}": VALUE for number in range(400)}, 1)

        assert {copies(cache, key) for key in HOT} == {replicas}


def test_memoized_results_with_tags_survive_a_rolling_restart():
    computed = []
    with new_cache(3, 2) as cache:

        @cache.memoize(tags=lambda number: [f"row:{number}"])
        def row(number):
            computed.append(number)
            return (number, VALUE)

        for turn in range(15):
            list(map(row, range(100)))
            write(cache, f"cold:{turn}", 400)
        restart_each(cache, 3)
        list(map(row, range(100)))

    assert computed == list(range(100))


def test_key_that_is_read_just_before_its_eviction_gets_its_copies_back():
    with new_cache(3, 3) as cache:
        oldest = [key for key in write(cache, "old", 3000) if copies(cache, key) == 3][:300]
        cache.get_many(oldest)
        write(cache, "new", 600)

        assert {copies(cache, key) for key in oldest} == {3}


def test_rolling_restart_keeps_the_exact_order_of_reads_and_writes():
    with new_cache(3, 3) as cache:
        keys = write(cache, "key", 600)
        for key in random.Random(2).sample(keys, 300):
            cache.get(key)
            keys.remove(key)
            keys.append(key)
        restart_each(cache, 3)

        ranks = [[owner.used_since for owner in cache.explain(key).owners] for key in reversed(keys)]
        assert ranks == [[rank] * 3 for rank in range(600)]


@pytest.mark.parametrize("lose_memory", [True, False])
@pytest.mark.parametrize(("nodes", "replicas"), [(3, 2), (5, 2), (5, 3)])
def test_rolling_restart_keeps_the_newer_half_and_restores_no_removed_key(nodes, replicas, lose_memory):
    with new_cache(nodes, replicas) as cache:
        recent = write(cache, "key", 8000)[-len(cache) // 2 :]
        removed = recent[::20]
        cache.get_many(removed)
        cache.remove_many(removed, 2)
        restart_each(cache, nodes, lose_memory)

        assert missing(cache, recent) == removed


def test_fallbacks_take_the_recent_keys_so_that_a_second_failure_spares_them():
    with new_cache(5, 2) as cache:
        recent = write(cache, "key", 8000)[-len(cache) // 3 :]
        for node in (0, 1):
            cache.fail_node(node)
            cache.sync()

        assert missing(cache, recent) == []


def test_failures_lose_nothing_if_the_data_fitted_before():
    with new_cache(3, 2) as cache:
        keys = write(cache, "key", 1500)
        for node in range(3):
            cache.fail_node(node)
            cache.sync()
            assert len(cache.get_many(keys)) == len(keys)
            cache.sync()
            cache.recover_node(node)

        assert {copies(cache, key) for key in keys} == {2}


@pytest.mark.parametrize("replicas", [1, 2])
def test_removing_a_node_keeps_the_most_recently_used_keys(replicas):
    with new_cache(4, replicas) as cache:
        recent = write(cache, "key", 10_000)[-len(cache) // 2 :]
        cache.remove_node(1)

        assert {copies(cache, key) for key in recent} == {replicas}


def test_node_that_was_unreachable_learns_of_the_reads_that_it_missed():
    with new_cache(2, 2) as cache:
        cache.put_many(dict.fromkeys(HOT, VALUE), 1)
        cache.fail_node(0, lose_memory=False)
        for turn in range(4):
            cache.get_many(HOT)
            write(cache, f"cold:{turn}", 400)
        cache.recover_node(0)

        assert {copies(cache, key) for key in HOT} == {2}


def test_restoring_copies_never_undoes_a_concurrent_remove():
    done = threading.Event()

    def gossip():
        while not done.is_set():
            cache.gossip()

    with new_cache(3, 3) as cache:
        thread = threading.Thread(target=gossip)
        thread.start()
        try:
            for turn in range(5):
                for key in write(cache, f"key:{turn}", 1400)[:400]:
                    cache.get(key)
                    cache.put(f"evicts:{key}", VALUE, 1)
                    cache.remove(key, 2)
                    assert cache.get(key, read_quorum="all") == (None, -1)
        finally:
            done.set()
            thread.join()


def test_sync_after_one_recovery_does_not_audit_every_pair():
    nodes = 30
    with new_cache(nodes, nodes) as cache:
        write(cache, "key", 2000)
        cache.sync()
        cache.fail_node(0)
        cache.recover_node(0)

        # Listing one node's keys takes 32 bytes each. All pairs would list thirty times as much as this.
        assert cache.sync().bytes + cache.sync().bytes < nodes * 32 * len(cache)


@pytest.mark.parametrize(("nodes", "replicas"), [(3, 2), (5, 3)])
@pytest.mark.parametrize("gossips", [False, True])
def test_restored_copies_leave_no_ghosts(nodes, replicas, gossips):
    cache = Cache(nodes, replicas, "128KiB", gossip_interval=None, compression=None)

    for key in map(str, random.Random(1).choices(range(2000), k=30_000)):
        if cache.get(key) == (None, -1):
            cache.put(key, bytes(100))
        if gossips and key == "0":
            cache.gossip()

    assert all(node.evictions > 1000 and node.markers < 10 for node in cache.nodes()), cache.nodes()
