"""`node_entries` limits each node by its number of entries."""

import pytest

from distributed_consistent_cache import Cache, ManualClock


def entries(cache):
    return [node.entries for node in cache.nodes()]


def fill(cache, count):
    for number in range(count):
        cache.put(f"row:{number}", number, 1)


@pytest.mark.parametrize(("nodes", "replicas"), [(1, 1), (3, 3), (5, 1), (5, 3)])
def test_each_node_holds_exactly_its_limit(nodes, replicas):
    with Cache(nodes, replicas, node_entries=10) as cache:
        fill(cache, 500)

        assert entries(cache) == [10] * nodes
        assert cache.get("row:499") == (499, 1)
        assert cache.stats().evictions == 500 * replicas - 10 * nodes


def test_tombstones_do_not_count_and_still_reject_older_puts():
    with Cache(1, node_entries=2) as cache:
        fill(cache, 2)
        for number in range(50):
            cache.remove(f"gone:{number}", 5)

        assert not cache.put("gone:0", "old", 4)
        assert sorted(cache) == ["row:0", "row:1"]


def test_overwrite_evicts_nothing_but_a_value_in_place_of_a_tombstone_does():
    with Cache(1, node_entries=2) as cache:
        cache.remove("gone", 1)
        fill(cache, 2)

        cache.put("row:1", "new" * 100, 2)
        assert sorted(cache) == ["row:0", "row:1"]

        cache.put("gone", "back", 2)
        assert sorted(cache) == ["gone", "row:1"]


def test_expired_entry_goes_before_the_least_recently_used():
    clock = ManualClock()
    with Cache(1, node_entries=2, clock=clock, gossip_interval=None) as cache:
        cache.put("oldest", 1)
        cache.put("brief", 2, ttl=1)
        clock.advance(2)
        cache.put("new", 3)

        assert sorted(cache) == ["new", "oldest"]


def test_byte_limit_still_applies():
    with Cache(1, 1, "16KiB", node_entries=10_000) as cache:
        fill(cache, 1000)

        assert 50 < len(cache) < 250


@pytest.mark.parametrize("lose_memory", [True, False])
def test_limit_holds_through_failure_recovery_growth_and_clear(lose_memory):
    with Cache(3, 2, node_entries=10) as cache:
        cache.fail_node(0, lose_memory)
        fill(cache, 200)
        cache.recover_node(0)
        cache.add_node()
        assert cache.sync().converged
        assert max(entries(cache)) <= 10

        cache.clear()
        fill(cache, 200)
        assert entries(cache) == [10] * 4


def test_key_in_use_stays_on_all_its_replicas():
    with Cache(5, 3, node_entries=40, gossip_interval=None) as cache:
        cache.put("hot", "value", 1)
        for number in range(1000):
            cache.get("hot")
            cache.put(f"row:{number}", number, 1)

        assert [cache.node(node).get("hot") for node in cache.owners("hot")] == [("value", 1)] * 3


def test_snapshot_keeps_the_limit_unless_it_is_overridden(tmp_path):
    path = tmp_path / "cache"
    with Cache(1, node_entries=3) as cache:
        fill(cache, 3)
        cache.save(path)

    with Cache.load(path) as same, Cache.load(path, node_entries=None) as unlimited:
        fill(same, 10)
        fill(unlimited, 10)
        assert (len(same), len(unlimited)) == (3, 10)
    with Cache.load(path, node_entries=2) as smaller:
        assert sorted(smaller) == ["row:1", "row:2"]


def test_advice_scales_the_entry_limit():
    with Cache(1, node_entries=1000) as cache:
        for number in range(15_000):
            if cache.get_value(f"row:{number % 1500}") is None:
                cache.set(f"row:{number % 1500}", 1)

        assert [size.times for size in cache.advise().sizes if size.hit_rate > 0.75] == [2.0, 4.0]


@pytest.mark.parametrize(
    ("url", "options"), [("memory://?node_entries=4", {"node_entries": 9}), ("memory://", {"NODE_ENTRIES": "4"})]
)
def test_url_and_text_set_the_limit(url, options):
    with Cache.from_url(url, **options) as cache:
        fill(cache, 10)

        assert len(cache) == 4


@pytest.mark.parametrize(
    ("value", "error"), [(0, ValueError), (-1, ValueError), (2**32, ValueError), (1.5, TypeError), (True, TypeError)]
)
def test_invalid_limit_is_refused(value, error):
    with pytest.raises(error, match="node_entries"):
        Cache(node_entries=value)
