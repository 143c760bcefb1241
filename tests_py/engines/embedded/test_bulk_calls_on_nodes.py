"""Calls with many entries while nodes are full, down or cut off do what single calls do, and say where they stopped."""

import random
import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from distributed_consistent_cache import (
    Cache,
    NoLiveNodeError,
    QuorumError,
    ValueTooLargeError,
)
from support.helpers import wait_until
from support.samples.keys import names


@pytest.fixture
def cache() -> Cache:
    return Cache(4, 2, gossip_interval=None)


def test_node_error_reports_the_outcome_of_the_items(cache: Cache) -> None:
    for node in range(1, 4):
        cache.fail_node(node)
    with pytest.raises(QuorumError) as quorum:
        cache.put_many([("key", 1), ("other", 2)], write_quorum=2)
    # The first is not undone; no note may say that it is not written.
    assert cache.get("key")[0] == 1
    assert not any("it and those after it are not" in note for note in getattr(quorum.value, "__notes__", []))
    cache.fail_node(0)
    with pytest.raises(NoLiveNodeError):
        cache.put_many({"key": 1})


def test_clear_reaches_nodes_that_are_down(cache: Cache) -> None:
    cache.put_many((f"key {number}", number, 1) for number in range(100))
    cache.fail_node(0, lose_memory=False)
    cache.sync()
    cache.clear(2)
    cache.recover_node(0)
    assert cache.sync().converged
    assert len(cache) == 0
    assert [node.entries for node in cache.nodes()] == [0, 0, 0, 0]


SETUPS: dict[str, tuple[Any, ...]] = {
    "one node": (1, 1),
    "every node has everything": (3, 3),
    "few of many": (7, 2),
}


def outcome(read: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    try:
        return read()
    except QuorumError as error:
        # A call with many keys goes on to say at which it stopped.
        return {"too few answered": str(error).partition("; get_many stopped at key ")[0]}


@pytest.mark.parametrize("quorum", ["one", "majority", "all"])
@pytest.mark.parametrize("name", SETUPS)
def test_get_many_agrees_with_a_loop_of_get(name: str, quorum: Any) -> None:
    nodes, replicas = SETUPS[name]
    with Cache(nodes, replicas, "8MiB", gossip_interval=None, read_quorum=quorum) as cache:
        keys = [f"key {number}" for number in range(700)]
        cache.put_many({key: [key] * (number % 90) for number, key in enumerate(keys)}, 1)
        cache.put_many(dict.fromkeys(keys[::7], "ends"), 2, ttl=0.001)
        cache.put_many(dict.fromkeys(keys[1::7], "goes on"), 2, ttl=1000)
        for key in keys[::5]:
            cache.remove(key, 3)
        wait_until(lambda: not any(key in cache for key in keys[::7]))
        sought = [*keys, "absent", *keys[:9]]

        def found_by_a_loop() -> dict[str, Any]:
            answers = {key: cache.get(key) for key in sought}
            return {key: answer for key, answer in answers.items() if answer[1] >= 0}

        steps: list[Callable[[], Any]] = [lambda: None]
        if replicas < nodes:
            steps += [
                lambda: cache.fail_node(0, lose_memory=False),
                lambda: cache.recover_node(0),
                lambda: cache.fail_node(1),
                lambda: cache.recover_node(1),
                cache.add_node,
                lambda: cache.remove_node(2),
            ]
        for step in steps:
            step()
            found, expected = outcome(lambda: cache.get_many(sought)), outcome(found_by_a_loop)
            assert found == expected
            assert list(found) == list(expected)


@pytest.mark.parametrize("quorum", ["one", "majority", "all"])
def test_get_many_asks_as_many_owners_as_get_does(quorum: Any) -> None:
    with Cache(4, 4, gossip_interval=None, read_quorum=quorum) as cache:
        keys = [f"key {number}" for number in range(50)]
        cache.put_many(dict.fromkeys(keys, "before"), 1)
        cache.cut([0, 1], [2, 3])
        for side, node in enumerate([0, 2]):
            for key in keys[side::2]:
                cache.node(node).put(key, "after", 2)
        found = cache.get_many(keys)
        assert found == {key: cache.get(key) for key in keys}
        if quorum == "all":
            assert set(found.values()) == {("after", 2)}


def test_generator_may_call_the_cache_during_a_bulk_call(cache: Cache) -> None:
    def rows() -> Iterator[tuple[str, Any]]:
        for number in range(5000):
            if number % 500 == 0:
                cache.put(f"inner {number}", number)
                cache.get_many(["key 0", f"inner {number}"])
                cache.put_many({f"inner many {number}": number})
                cache.fail_node(number // 500 % 4, lose_memory=False)
                cache.recover_node(number // 500 % 4)
            yield f"key {number}", number

    def keys() -> Iterator[str]:
        for number in range(5000):
            if number % 500 == 0:
                assert cache.get_many([f"key {number}"])[f"key {number}"][0] == number
                cache.put(f"key {number}", "changed")
            yield f"key {number}"

    assert cache.put_many(rows()) == []
    assert len(cache) == 5020
    found = cache.get_many(keys())
    assert [found[f"key {number}"][0] for number in range(5000)] == [
        "changed" if number % 500 == 0 else number for number in range(5000)
    ]


ONES = {"put_many": "item", "remove_many": "key", "get_many": "key"}


@pytest.mark.parametrize("count", [2, 300])
def test_a_missed_quorum_reports_the_state_of_the_other_replicas(count: int, cache: Cache) -> None:
    cache.put_many(dict.fromkeys(names(count), 1), 1)
    for node in range(1, 4):
        cache.fail_node(node)
    calls: list[Callable[[], Any]] = [
        lambda: cache.put_many(dict.fromkeys(names(count), 2), 2, write_quorum=2),
        lambda: cache.remove_many(names(count), 3, write_quorum=2),
        lambda: cache.get_many(names(count), read_quorum=2),
    ]
    for call, verb in zip(calls, ["put_many", "remove_many", "get_many"], strict=True):
        with pytest.raises(QuorumError) as raised:
            call()
        assert f"; {verb} stopped at {ONES[verb]} 0, 'key 0': 0 " in str(raised.value)
    # Of few, none is begun after the one that failed.
    cache.fail_node(0)
    with pytest.raises(NoLiveNodeError) as down:
        cache.put_many({"key": 1, "other": 2})
    said = "put_many stopped at item 0, 'key': 0 items are written, it and those after it are not; nothing was written"
    assert str(down.value) == f"every node is down; {said}"
    assert down.value.__notes__ == [
        "stopped at item 0, 'key': the items before it are written, it and those after it are not"
    ]


@pytest.mark.parametrize("at", [0, 1, 3, 70, 255, 256, 300])
def test_a_value_that_is_too_large_stops_the_call_and_those_before_it_are_written(at: int, cache: Cache) -> None:
    items = [(f"key {number}", number, 1) for number in range(400)]
    with pytest.raises(ValueTooLargeError) as raised:
        cache.put_many([*items[:at], ("bad", random.Random(1).randbytes(2**20)), *items[at:]])
    items_are = "item is" if at == 1 else "items are"
    became = "; nothing was written and nothing was evicted" if at == 0 else ""
    assert re.search(
        f"; put_many stopped at item {at}, 'bad': {at} {items_are} written, it and those after it are not{became}$",
        str(raised.value),
    )
    assert len(re.findall("nothing was", str(raised.value))) == (2 if at == 0 else 0)
    (note,) = raised.value.__notes__
    assert note.startswith(f"stopped at item {at}, ")
    assert note.endswith("the items before it are written, it and those after it are not")
    assert sorted(cache) == sorted(key for key, _, _ in items[:at])
    assert cache.put_many(items) == []
    assert len(cache) == 400
