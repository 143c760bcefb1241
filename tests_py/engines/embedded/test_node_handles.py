"""Calls on `cache.node(id)` have the cache's guarantees for versions, values, errors and expiry."""

import copy
import json
import pickle
import signal
import sys
from collections.abc import Callable
from itertools import permutations
from typing import Any

import pytest

from distributed_consistent_cache import Cache, SerializationError
from support.helpers import state
from support.samples.encoded import COMPRESSED_VALUES, SIGNED_VALUES
from support.samples.interruptions import KINDS, SlowToRead, SlowToWrite
from support.samples.large_values import SIZES
from support.samples.mutations import MUTATIONS, Runs
from support.samples.numbers import LIVES
from support.samples.plain_data import NOT_PLAIN, PLAIN
from support.samples.unpicklable import UNPICKLABLE, FailsToUnpickle
from support.samples.values import LENGTHS, LONG_LENGTHS, MUTABLE, OBJECTS, change, is_same
from support.samples.writes import BUNCHES, STORIES, do

NODES = 3


@pytest.fixture
def cache() -> Cache:
    """Every node has everything."""
    return Cache(NODES, NODES, "16MiB", gossip_interval=None)


def held(cache: Cache, key: str = "key") -> tuple[Any, int]:
    """What every node says of the key; they must agree, with each other and with the cache."""
    answer = cache.get(key)
    for node in range(NODES):
        assert cache.node(node).get(key) == answer, f"node {node}"
    return answer


@pytest.mark.parametrize("story", STORIES)
def test_all_nodes_agree_after_each_write(story: str, cache: Cache) -> None:
    writes, expected = STORIES[story]
    for number, (write, answer) in enumerate(writes):
        assert do(cache, write) is answer, f"write {number}: {write}"
        held(cache)
    assert held(cache) == expected


@pytest.mark.parametrize("bunch", BUNCHES)
def test_nodes_converge_for_every_write_order(bunch: list[Any]) -> None:
    ends = set()
    for order in permutations(bunch):
        cache = Cache(NODES, NODES, gossip_interval=None)
        for write in order:
            do(cache, write)
        ends.add(repr(held(cache)))
    assert len(ends) == 1


def test_default_is_returned_only_for_a_miss(cache: Cache) -> None:
    default = object()
    assert cache.node(0).get("key", default) == (default, -1)
    cache.put("key", None, 3)
    assert cache.node(0).get("key", default) == (None, 3)


def test_remove_without_a_timestamp_does_not_block_a_later_version(cache: Cache) -> None:
    for later in (6, 5_000, 1_700_000_000):
        assert cache.put("key", "before", timestamp=later - 1)
        assert cache.node(0).remove("key")
        assert cache.node(0).get("key") == (None, -1)
        assert cache.put("key", "late", timestamp=later - 2) is False
        assert cache.put("key", "the next", timestamp=later)


@pytest.mark.parametrize("number", range(len(OBJECTS)))
def test_an_object_round_trips_on_every_node(number: int, cache: Cache) -> None:
    value = OBJECTS[number]
    for node in range(NODES):
        assert cache.node(node).put("key", value) is True
        for other in range(NODES):
            found, _ = cache.node(other).get("key")
            assert type(found) is type(value)
            assert found.args == value.args if isinstance(value, Exception) else found == value


@pytest.mark.parametrize("kind", [bytes, bytearray, str])
def test_a_value_of_any_length_round_trips_on_every_node(kind: Any, cache: Cache) -> None:
    for length in {*LENGTHS, *LONG_LENGTHS, *SIZES}:
        value = "é" * (length // 2) if kind is str else kind(length)
        cache.put("key", value)
        assert all(is_same(cache.node(node).get("key")[0], value) for node in range(NODES)), length


@pytest.mark.parametrize("arguments", [{"compression": "zstd"}, {"compression": None}, {"signing_key": b"k" * 16}])
def test_compressed_or_signed_value_round_trips_on_every_node(arguments: dict[str, Any]) -> None:
    with Cache(NODES, NODES, "16MiB", gossip_interval=None, **arguments) as cache:
        for name, value in {**COMPRESSED_VALUES, **SIGNED_VALUES}.items():
            cache.put(name, value, 1)
            assert held(cache, name) == (value, 1)


def test_a_serializer_reads_for_every_node() -> None:
    with Cache(NODES, NODES, gossip_interval=None, serializer=json) as cache:
        for value in (None, 1, "text", [1, [2]], {"key": {"deep": "x" * 50_000}}):
            assert cache.node(1).put("key", value)
            assert held(cache)[0] == value


@pytest.mark.parametrize("number", range(len(PLAIN)))
def test_plain_data_round_trips_on_every_node(number: int) -> None:
    value = PLAIN[number]
    with Cache(NODES, NODES, "16MiB", gossip_interval=None, decode="plain") as cache:
        cache.put("key", value, 1)
        for node in range(NODES):
            assert pickle.dumps(cache.node(node).get("key")[0], 5) == pickle.dumps(value, 5)


@pytest.mark.parametrize("name", NOT_PLAIN)
def test_node_rejects_non_plain_data(name: str) -> None:
    with Cache(NODES, NODES, gossip_interval=None, decode="plain") as cache:
        cache.put("the key", NOT_PLAIN[name], 1)
        with pytest.raises(SerializationError, match=f'"the key".*would import {name}.*decode="plain"'):
            cache.node(0).get("the key")


@pytest.mark.parametrize("number", range(len(MUTABLE)))
def test_mutating_a_returned_value_does_not_change_the_node(number: int, cache: Cache) -> None:
    value = copy.deepcopy(MUTABLE[number])
    cache.node(0).put("key", value, 1)
    change(value)
    for node in range(NODES):
        change(cache.node(node).get("key")[0])
    assert held(cache) == (MUTABLE[number], 1)


@pytest.mark.parametrize("size", [10, 20_000, 65_536, 1 << 20])
@pytest.mark.parametrize("mutation", MUTATIONS)
def test_node_stores_a_value_as_it_was_when_pickled(mutation: str, size: int, cache: Cache) -> None:
    buffer = bytearray(b"x" * size)
    assert cache.node(0).put("key", [buffer, Runs(lambda: MUTATIONS[mutation](buffer)), "end"])
    assert held(cache)[0] == [bytearray(b"x" * size), 7, "end"]


NOT_FOR_NODES: dict[str, Callable[[Cache], Any]] = {
    **{name: make for name, (make, _) in UNPICKLABLE.items()},
    "a node": lambda cache: cache.node(0),
}


@pytest.mark.parametrize("name", NOT_FOR_NODES)
def test_a_value_that_cannot_be_pickled_leaves_every_node_as_it_was(name: str, cache: Cache) -> None:
    cache.put("key", "old", 5)
    value, before = NOT_FOR_NODES[name](cache), state(cache)
    for put in (cache.node(0).put, cache.put, lambda key, value, timestamp: cache.put_many({key: value}, timestamp)):
        with pytest.raises(SerializationError, match="cannot be pickled") as raised:
            put("key", value, 9)
        assert str(raised.value).endswith("; the cache is unchanged")
        assert state(cache) == before


def test_a_value_that_cannot_be_unpickled_stays_on_its_nodes(cache: Cache) -> None:
    for timestamp, kind in enumerate([TypeError, EOFError, KeyError, ImportError, pickle.UnpicklingError]):
        cache.put("key", FailsToUnpickle(kind), timestamp)
        for node in range(NODES):
            with pytest.raises(SerializationError, match=r'the value stored under "key" cannot be read') as raised:
                cache.node(node).get("key")
            assert type(raised.value.__cause__) is kind
    assert "key" in cache


@pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="an alarm is what raises here")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("call", ["put", "get"])
def test_signal_handler_exception_propagates_unchanged(call: str, kind: Any, alarm: Any, cache: Cache) -> None:
    cache.put_many({"key": "old", "slow": SlowToRead()}, 5)
    error = kind("not this value")
    alarm(error)
    with pytest.raises(kind) as raised:
        cache.node(0).put("key", SlowToWrite(), 9) if call == "put" else cache.node(0).get("slow")
    assert raised.value is error
    assert held(cache) == ("old", 5)


@pytest.mark.parametrize("ttl", LIVES, ids=range(len(LIVES)))
def test_a_ttl_is_a_number_or_a_timedelta(ttl: Any, cache: Cache) -> None:
    assert cache.node(0).put("key", 1, ttl=ttl)
    left = cache.ttl("key")
    assert left is not None
    assert 30 < left <= 60.001


def test_default_ttl_applies_when_no_ttl_is_given() -> None:
    with Cache(NODES, default_ttl=100, gossip_interval=None) as cache:
        cache.node(0).put("default", 1)
        cache.node(0).put("own", 1, ttl=10)
        assert {key: round(cache.ttl(key) or 0, -1) for key in cache} == {"default": 100, "own": 10}


@pytest.mark.parametrize("ttl", [True, "60", b"1", [1], 1 + 0j])
def test_a_ttl_that_is_no_number_is_refused(cache: Cache, ttl: Any) -> None:
    with pytest.raises(TypeError, match=r"^ttl must be float, int, timedelta or None, not .+; nothing was done$"):
        cache.node(0).put("key", "value", ttl=ttl)
    assert "key" not in cache


def test_calls_leave_no_reference_behind(cache: Cache) -> None:
    key, value, default = "a key of its own", ["a value"], object()
    watched: list[Any] = [key, value, default]

    def work() -> None:
        for _ in range(200):
            cache.node(0).put(key, value)
            cache.node(0).get(key, default)
            cache.node(0).get("missing", default)
            cache.node(0).remove(key)

    work()
    before = [sys.getrefcount(one) for one in watched]
    work()
    assert [sys.getrefcount(one) for one in watched] == before
