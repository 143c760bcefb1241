"""Full nodes keep their recent entries, and report the truth about them, whatever the callers' timestamps look like."""

import re
import time
from collections.abc import Callable

import pytest

from distributed_consistent_cache import Cache, ManualClock
from distributed_consistent_cache._cli import demo_full_nodes
from support.timestamps import SHAPES

Shape = Callable[[int, int], int]

VALUE = bytes(200)

each_shape = pytest.mark.parametrize("shape", SHAPES.values(), ids=list(SHAPES))


def copies(cache: Cache, key: str) -> int:
    return sum(owner.knows == "live" for owner in cache.explain(key).owners)


def lag_seconds(cache: Cache) -> float:
    (seconds,) = re.findall(r"^dcc_oldest_unseen_write_age_seconds\S* (\S+)", cache.metrics(), re.MULTILINE)
    return float(seconds)


@each_shape
def test_bulk_load_with_a_write_majority_keeps_its_newest_rows_on_all_replicas(shape: Shape) -> None:
    with Cache(5, 3, "128KiB", write_quorum="majority", gossip_interval=None) as cache:
        for number in range(4000):
            cache.put(f"row:{number}", VALUE, shape(number, 0))

        assert cache.sync().converged
        assert [copies(cache, f"row:{number}") for number in range(3900, 4000)] == [3] * 100


@each_shape
@pytest.mark.parametrize("quorum", ["one", "majority"])
def test_restore_into_full_lagging_nodes_keeps_its_newest_rows(shape: Shape, quorum: str, tmp_path) -> None:
    with Cache(5, 3, "128KiB", write_quorum=quorum, gossip_interval=None) as cache:
        for number in range(8000):
            cache.put(f"row:{number}", VALUE, shape(number, 0))
            if number == 3999:
                cache.save(tmp_path / "snapshot")

        cache.restore(tmp_path / "snapshot")

        assert cache.sync().converged
        assert [copies(cache, f"row:{number}") for number in range(3900, 4000)] == [3] * 100


@pytest.mark.parametrize("nodes", [3, 5])
def test_bulk_load_that_overflows_the_cache_keeps_its_namespaces(nodes: int) -> None:
    keys = [f"row:{number}" for number in range(20_000)]
    with Cache(nodes, 3, node_entries=4000) as cache:
        rows = cache.namespace("shop").namespace("rows")
        assert rows.put_many(dict.fromkeys(keys, VALUE), 1) == []
        cache.sync()

        assert len(rows.get_many(keys[-500:])) == 500
        assert (cache.stats().hits, cache.stats().misses) == (500, 0)


@each_shape
def test_acknowledged_put_has_as_many_copies_as_its_quorum_while_a_node_is_unreachable(shape: Shape) -> None:
    with Cache(5, 3, "64KiB", write_quorum=3, gossip_interval=None) as cache:
        cache.fail_node(0, lose_memory=False)
        for number in range(2000):
            assert cache.put(f"row:{number}", VALUE, shape(number, 0))
            assert copies(cache, f"row:{number}") == 3
            if number % 100 == 0:
                cache.gossip()


@each_shape
@pytest.mark.parametrize("files", [1, 700])
def test_demo_of_full_nodes_passes_with_any_modification_times(shape: Shape, files: int) -> None:
    known = {f"{number}.py": ("x" * (1900 - number * 37 % 1900), shape(number, 0)) for number in range(files)}
    claims: list[bool] = []

    demo_full_nodes.show(known, lambda holds, _: claims.append(holds))

    assert claims == [True] * 3


@each_shape
@pytest.mark.parametrize("seconds", [0, 600])
def test_replication_lag_is_the_time_since_the_put(shape: Shape, seconds: int) -> None:
    clock = ManualClock()
    with Cache(3, 3, write_quorum="one", gossip_interval=None, clock=clock) as cache:
        cache.put("replicated", VALUE, shape(0, 0))
        cache.sync()
        clock.advance(86400)

        cache.put("unseen", VALUE, shape(1, 0))
        clock.advance(seconds)
        cache.get("unseen")
        cache.put("later", VALUE, shape(2, 0))

        assert lag_seconds(cache) == seconds


def test_explain_gives_the_age_of_the_put_for_an_old_modification_time() -> None:
    with Cache(1, 1, gossip_interval=None) as cache:
        cache.put("row", VALUE, SHAPES["microseconds"](0, 0))

        (owner,) = cache.explain("row").owners
        assert owner.age is not None
        assert owner.age < 600


def test_explain_tells_an_entry_that_a_repair_has_dropped_from_an_evicted_one() -> None:
    with Cache(2, 2, "64KiB", gossip_interval=None) as cache:
        cache.cut([0], [1])
        cache.node(0).put("row", VALUE, 1)
        for number in range(1000):
            cache.node(1).put(f"other:{number}", VALUE, 1)
        assert cache.node(0).get("row") == (VALUE, 1)

        cache.heal()
        assert cache.sync().converged

        dropped = cache.explain("row")
        assert (dropped.hit, dropped.reason) == (False, "dropped")
        assert "a repair dropped it" in dropped.sentence
        assert cache.explain("other:500").reason == "evicted"

        cache.put("row", VALUE, 2)
        for number in range(400):
            cache.put(f"other:{number}", VALUE, 2)
        assert cache.explain("row").reason == "evicted"


def expired_only_on_the_first_replica(timestamp: int) -> Cache:
    """The key "k" has expired, and only its first replica has reclaimed it."""
    clock = ManualClock()
    cache = Cache(3, 2, node_entries=1, clock=clock, gossip_interval=None)
    first, second = cache.owners("k")
    other = next(key for key in map(str, range(99)) if first in cache.owners(key) and second not in cache.owners(key))

    cache.put("k", "old", timestamp, ttl=1)
    clock.advance(2)
    cache.put(other, 0)
    return cache


@pytest.mark.parametrize(
    "create",
    [
        pytest.param(lambda cache: cache.add("k", 1), id="add"),
        pytest.param(lambda cache: cache.incr("k"), id="incr"),
        pytest.param(lambda cache: cache.compare_and_put("k", 1, -1), id="compare_and_put"),
    ],
)
def test_a_created_key_is_stored_after_a_value_from_the_future_has_expired(create) -> None:
    cache = expired_only_on_the_first_replica(time.time_ns() // 1000 + 60_000_000)

    assert create(cache)
    assert cache.get_value("k") == 1
    assert not cache.add("k", 2)


@pytest.mark.filterwarnings("ignore::distributed_consistent_cache.TimestampWarning")
def test_add_returns_true_only_if_it_stores_after_a_value_in_nanoseconds_has_expired() -> None:
    cache = expired_only_on_the_first_replica(time.time_ns())

    is_stored = cache.add("k", 1)

    assert cache.get_value("k") == (1 if is_stored else None)
