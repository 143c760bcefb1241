"""Background gossip makes the nodes converge. Without an interval, gossip runs only on demand."""

from pathlib import Path

import pytest

from distributed_consistent_cache import Cache
from support import outside
from support.helpers import copies, hold_gil, run_background_ticks, wait_until

KEYS = [f"key {number}" for number in range(50)]


def all_copies(cache: Cache) -> int:
    return sum(copies(cache, key) for key in KEYS)


def test_background_gossip_replicates_puts_and_removes() -> None:
    with Cache(4, 3, write_quorum="one", gossip_interval=0.02) as cache:
        cache.put_many((key, 1) for key in KEYS)
        wait_until(lambda: all_copies(cache) == 3 * len(KEYS))
        cache.remove_many(KEYS)
        wait_until(lambda: all_copies(cache) == 0)


def test_gossip_runs_only_on_demand_without_an_interval() -> None:
    cache = Cache(4, 3, write_quorum="one", gossip_interval=None)
    cache.put_many((key, 1) for key in KEYS)

    # A cache with the default interval shows when rounds would have run.
    with Cache(4, 3) as control:
        wait_until(lambda: control.stats().gossip_rounds >= 3)
    assert cache.stats().gossip_rounds == 0
    assert all_copies(cache) == len(KEYS)
    before = all_copies(cache)
    cache.gossip()
    assert all_copies(cache) > before
    for _ in range(10):
        cache.gossip()
    assert all_copies(cache) == 3 * len(KEYS)


def test_the_replicas_of_a_failed_node_are_restored_in_the_background() -> None:
    with Cache(4, 2, gossip_interval=0.02) as cache:
        cache.put_many((key, 1) for key in KEYS)
        for node in range(3):
            cache.fail_node(node)
            wait_until(lambda: all_copies(cache) == 2 * len(KEYS))
            cache.recover_node(node)


def test_nodes_converge_in_the_background_after_a_partition_heals() -> None:
    with Cache(4, 4, gossip_interval=0.02) as cache:
        cache.cut([0, 1], [2, 3])
        cache.node(0).put("key", "left", 1)
        cache.node(2).put("key", "right", 2)
        run_background_ticks(cache, 10)
        assert cache.node(0).get("key") == ("left", 1)
        cache.heal()
        wait_until(lambda: all(cache.node(node).get("key") == ("right", 2) for node in range(4)))


def test_gossip_runs_while_another_thread_holds_the_gil() -> None:
    with Cache(4, 3, write_quorum="one", gossip_interval=0.01) as cache:
        cache.put_many((key, 1) for key in KEYS)

        def rounds_during_one_hold() -> int:
            before = cache.stats().gossip_rounds
            hold_gil(0.5)
            return cache.stats().gossip_rounds - before

        # About 50 rounds fit in a hold, and only a few around it. A busy machine needs more holds.
        wait_until(lambda: rounds_during_one_hold() >= 20)
        assert all_copies(cache) == 3 * len(KEYS)


def test_background_tick_hook_completes_one_round() -> None:
    with Cache(2, 2, write_quorum="one", gossip_interval=3600) as cache:
        cache.put_many((key, 1) for key in KEYS)
        assert all_copies(cache) == len(KEYS)

        run_background_ticks(cache)
        assert all_copies(cache) == 2 * len(KEYS)
        assert cache.stats().gossip_rounds == 1


def test_a_gossip_round_reports_what_it_moved() -> None:
    cache = Cache(2, 2, write_quorum="one", gossip_interval=None)
    cache.put_many((key, 1) for key in KEYS)
    report = cache.gossip()
    assert (report.rounds, report.items, report.converged) == (1, len(KEYS), True)
    assert report.bytes > 0
    assert report.seconds >= 0
    assert cache.gossip().items == 0
    assert repr(report).startswith(f"SyncReport(rounds=1, items={len(KEYS)}, bytes={report.bytes}, converged=True, ")


@pytest.mark.timing
@outside.needs("/proc")
def test_closing_or_dropping_a_cache_ends_its_thread() -> None:
    def threads() -> set[Path]:
        return set(Path("/proc/self/task").iterdir())

    warm_up = Cache(gossip_interval=0.01)
    warm_up.put_many((key, 1) for key in [*KEYS, *map(str, range(1000))])
    warm_up.sync()
    warm_up.close()
    del warm_up
    # Threads of closed caches may still be ending, so only new ones are counted.
    before = threads()
    caches = [Cache(gossip_interval=interval) for interval in (0.001, 0.1, 3600) for _ in range(5)]
    # A thread of the log, or of another test's cache, may come and go meanwhile.
    wait_until(lambda: len(threads() - before) == 15)
    for cache in caches[::2]:
        cache.close()
    del cache
    wait_until(lambda: len(threads() - before) == 7)
    caches.clear()
    wait_until(lambda: threads() <= before)
