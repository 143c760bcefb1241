"""Calls with many entries do what as many single calls would, in their order, and say where they stopped."""

import collections
import random
import types
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import pytest

from distributed_consistent_cache import (
    Cache,
    ClosedError,
    KeyTooLargeError,
    SerializationError,
)
from support.fixture_types import MakeCache
from support.helpers import wait_until

# Around the sizes at which work is shared among threads and batches end.
COUNTS = [0, 1, 2, 63, 64, 65, 255, 256, 257, 511, 512, 513, 2000]


def contents(cache: Cache) -> dict[str, tuple[Any, int]]:
    return {key: cache.get(key) for key in cache}


SHAPES: dict[str, Callable[[list[str]], Any]] = {
    "dict": lambda keys: {key: [key] for key in keys},
    "mapping": lambda keys: types.MappingProxyType({key: [key] for key in keys}),
    "user dict": lambda keys: collections.UserDict({key: [key] for key in keys}),
    "list of pairs": lambda keys: [(key, [key]) for key in keys],
    "tuple of triples": lambda keys: tuple((key, [key], 7) for key in keys),
    "generator": lambda keys: ((key, [key]) for key in keys),
    "zip": lambda keys: zip(keys, ([key] for key in keys), strict=True),
    "items": lambda keys: {key: [key] for key in keys}.items(),
    "set": lambda keys: {(key, "value") for key in keys},
    "named tuples": lambda keys: [collections.namedtuple("Row", "key value")(key, [key]) for key in keys],  # noqa: PYI024
}


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("count", [0, 1, 3, 300])
def test_put_many_accepts_every_form_of_items(shape: str, count: int, cache: Cache) -> None:
    keys = [f"key {number}" for number in range(count)]
    assert cache.put_many(SHAPES[shape](keys), 7) == []
    assert contents(cache) == {key: ("value" if shape == "set" else [key], 7) for key in keys}


@pytest.mark.slow
@pytest.mark.parametrize("count", COUNTS)
def test_bulk_calls_do_what_single_calls_do(count: int, cache: Cache, make_cache: MakeCache) -> None:
    keys = [f"key {number}" for number in range(count)]
    one_by_one = make_cache()
    for number, key in enumerate(keys):
        one_by_one.put(key, {"number": number}, number)
    assert cache.put_many((key, {"number": number}, number) for number, key in enumerate(keys)) == []
    assert contents(cache) == contents(one_by_one)
    found = cache.get_many([*keys, "missing"])
    assert found == {key: ({"number": number}, number) for number, key in enumerate(keys)}
    assert list(found) == keys
    assert cache.get_many(iter(keys)) == found
    # All have their copies.
    assert cache.sync().items == 0
    removed = [key for number, key in enumerate(keys) if number % 3 == 0]
    assert cache.remove_many([*removed, "missing"], 5000) == len(removed)
    assert cache.remove_many(iter(removed), 6000) == 0
    assert sorted(cache) == sorted(set(keys) - set(removed))


def test_keys_that_are_refused_are_returned_in_order(cache: Cache) -> None:
    newer = [f"key {number}" for number in range(0, 1000, 7)]
    cache.put_many(((key, "newer") for key in newer), 10)
    cache.remove("removed", 10)
    items = [(f"key {number}", "older") for number in range(1000)] + [("removed", 1)]
    assert cache.put_many(items, 5) == [*newer, "removed"]
    assert all(cache.get(key) == ("newer", 10) for key in newer)
    assert cache.get("key 1") == ("older", 5)
    # The same again is the newest, and refused is what was refused.
    assert cache.put_many(items, 5) == [*newer, "removed"]


def test_item_timestamp_overrides_that_of_the_call(cache: Cache) -> None:
    assert cache.put_many([("own", 1, 3), ("of the call", 2), ("None", 3, None)], 9) == []
    assert cache.get("own") == (1, 3)
    assert cache.get("of the call") == (2, 9)
    assert cache.get("None")[0] == 3
    assert cache.put_many([("by the clock", 1), ("later", 2)]) == []
    assert 10**15 < cache.get("by the clock")[1] < cache.get("later")[1]


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 100, 3000])
def test_later_item_wins_for_a_duplicate_key(count: int, cache: Cache) -> None:
    for _ in range(20):
        # By the clock: none is refused, as none would be one by one.
        assert cache.put_many(("key", number) for number in range(count)) == []
        assert cache.get("key")[0] == count - 1
    cache.clear()
    # By falling times: all but the first are refused.
    now = 2**60
    assert cache.put_many(("falling", number, now - number) for number in range(count)) == ["falling"] * (count - 1)
    assert cache.get("falling") == (0, now)


def test_a_key_that_is_asked_for_twice_is_found_once(cache: Cache) -> None:
    cache.put("key", 1, 1)
    assert cache.get_many(["key"] * 600) == {"key": (1, 1)}
    assert cache.remove_many(["key"] * 600, 2) == 1


def test_a_stored_none_is_found_and_a_miss_is_not(cache: Cache) -> None:
    cache.put("None", None, 1)
    assert cache.get_many(["None", "missing"]) == {"None": (None, 1)}


class BrokenError(ValueError):
    """What the items below raise."""


class FailsToPickle:
    def __reduce__(self) -> Any:
        raise BrokenError


BAD_ITEMS: dict[str, tuple[Any, type[Exception]]] = {
    "a key that is no str": ((5, 1), TypeError),
    "a surrogate": (("\ud800", 1), ValueError),
    "a long key": (("k" * 65537, 1), KeyTooLargeError),
    "a negative time": (("bad", 1, -1), ValueError),
    "a bool for a time": (("bad", 1, True), TypeError),
    "a time too late": (("bad", 1, 2**63), OverflowError),
    "no pair": (("bad",), TypeError),
    "no tuple": ("bad", TypeError),
    "a value that cannot be pickled": (("bad", FailsToPickle()), SerializationError),
}


@pytest.mark.parametrize("name", BAD_ITEMS)
@pytest.mark.parametrize("at", [0, 1, 70, 255, 256, 300])
def test_a_bad_item_stops_the_call_and_those_before_it_are_written(name: str, at: int, cache: Cache) -> None:
    item, error = BAD_ITEMS[name]
    items = [(f"key {number}", number, 1) for number in range(400)]
    with pytest.raises(error) as raised:
        cache.put_many([*items[:at], item, *items[at:]])
    (note,) = raised.value.__notes__
    assert note.startswith(f"stopped at item {at}, ")
    assert note.endswith("the items before it are written, it and those after it are not")
    assert sorted(cache) == sorted(key for key, _, _ in items[:at])
    # No item after it was taken, and the very same call without it writes them all.
    assert cache.put_many(items) == []
    assert len(cache) == 400


def test_the_note_names_the_key(cache: Cache) -> None:
    with pytest.raises(SerializationError) as raised:
        cache.put_many({"good": 1, "the bad one": FailsToPickle()})
    assert raised.value.__notes__ == [
        "stopped at item 1, 'the bad one': the items before it are written, it and those after it are not"
    ]


def test_generator_is_not_consumed_beyond_the_items_used(cache: Cache) -> None:
    taken = []

    def generate() -> Iterator[Any]:
        for number in range(10):
            taken.append(number)
            yield 5 if number == 4 else (f"key {number}", number)

    with pytest.raises(TypeError):
        cache.put_many(generate())
    assert taken == [0, 1, 2, 3, 4]
    assert sorted(cache) == [f"key {number}" for number in range(4)]


@pytest.mark.parametrize("at", [0, 10, 300])
def test_generator_error_propagates_and_earlier_items_are_written(at: int, cache: Cache) -> None:
    def generate(make: Callable[[int], Any]) -> Iterator[Any]:
        for number in range(at):
            yield make(number)
        raise BrokenError

    with pytest.raises(BrokenError):
        cache.put_many(generate(lambda number: (f"key {number}", number)))
    assert len(cache) == at
    with pytest.raises(BrokenError):
        cache.get_many(generate(lambda number: f"key {number}"))
    with pytest.raises(BrokenError):
        cache.remove_many(generate(lambda number: f"missing {number}"))
    assert len(cache) == at


def test_a_bad_key_stops_get_many_and_remove_many(cache: Cache) -> None:
    cache.put("key", 1, 1)
    for keys in (["key", 5], [b"key"], ["key", "k" * 65537]):
        with pytest.raises((TypeError, KeyTooLargeError)):
            cache.get_many(keys)  # type: ignore[arg-type]
        with pytest.raises((TypeError, KeyTooLargeError)):
            cache.remove_many(keys, 0)  # type: ignore[arg-type]
    assert cache.get("key") == (1, 1)


def test_clear_removes_every_key_and_rejects_older_writes(cache: Cache) -> None:
    cache.put_many((f"key {number}", number, number) for number in range(1000))
    # Those that are newer stay.
    assert cache.clear(499) == 500
    assert sorted(cache) == sorted(f"key {number}" for number in range(500, 1000))
    assert cache.put("key 3", "late", 499) is False
    assert cache.put("key 3", "newer", 500) is True
    assert cache.clear(999) == 501
    assert (len(cache), list(cache)) == (0, [])
    assert cache.put("key 700", "late", 999) is False
    assert cache.put("key 700", "the next version", 1000) is True
    assert cache.sync().items == 0
    assert cache.clear(2**63 - 1) == 1
    assert cache.clear(2**63 - 1) == 0


def test_a_mapping_may_change_while_it_is_written(cache: Cache) -> None:
    items: dict[str, Any] = {}

    class Grows:
        def __reduce__(self) -> Any:
            items[f"more {len(items)}"] = 1
            return str, ("grown",)

    items.update({f"key {number}": Grows() for number in range(300)})
    cache.put_many(items)
    assert len(cache) == 300
    assert len(items) == 600


def test_a_result_is_a_fresh_object(cache: Cache) -> None:
    cache.put("key", [1], 1)
    one, other = cache.get_many(["key"]), cache.get_many(["key"])
    one["key"][0].append(2)
    assert other == {"key": ([1], 1)}
    refused = cache.put_many([("key", 0, 0)])
    refused.append("mine")
    assert cache.put_many([("key", 0, 0)]) == ["key"]


def as_iterables(keys: list[str]) -> list[Iterable[str]]:
    return [keys, tuple(keys), set(keys), dict.fromkeys(keys), iter(keys), (key for key in keys)]


def test_bulk_calls_accept_any_iterable_of_keys(cache: Cache) -> None:
    cache.put_many({"a": 1, "b": 2}, 1)
    for keys in as_iterables(["a", "b"]):
        assert cache.get_many(keys) == {"a": (1, 1), "b": (2, 1)}
    for timestamp, keys in enumerate(as_iterables(["a", "b"]), 2):
        cache.put_many({"a": 1, "b": 2}, timestamp)
        assert cache.remove_many(keys, timestamp) == 2


@pytest.mark.parametrize("quorum", ["one", "majority", "all"])
def test_get_many_agrees_with_a_loop_of_get(quorum: str, make_cache: MakeCache) -> None:
    cache = make_cache(replicas=3, read_quorum=quorum)
    keys = [f"key {number}" for number in range(200)]
    cache.put_many({key: [key] * (number % 90) for number, key in enumerate(keys)}, 1)
    cache.put_many(dict.fromkeys(keys[::7], "ends"), 2, ttl=0.001)
    cache.put_many(dict.fromkeys(keys[1::7], "goes on"), 2, ttl=1000)
    cache.remove_many(keys[::5], 3)
    wait_until(lambda: not any(key in cache for key in keys[::7]))
    sought = [*keys, "absent", *keys[:9]]
    expected = {key: answer for key in sought if (answer := cache.get(key))[1] >= 0}
    assert 100 < len(expected) < 200
    found = cache.get_many(sought)
    assert found == expected
    assert list(found) == list(expected)


def test_generator_may_call_the_cache_during_a_bulk_call(cache: Cache) -> None:
    def rows() -> Iterator[tuple[str, Any]]:
        for number in range(5000):
            if number % 500 == 0:
                cache.put(f"inner {number}", number)
                cache.get_many(["key 0", f"inner {number}"])
                cache.put_many({f"inner many {number}": number})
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


def test_a_generator_that_closes_the_cache_ends_the_call(cache: Cache) -> None:
    def rows() -> Iterator[tuple[str, int]]:
        yield "key", 1
        cache.close()
        yield "other", 2

    with pytest.raises(ClosedError):
        cache.put_many(rows())


@pytest.mark.parametrize("compression", ["lz4", "zstd"])
def test_get_many_decompresses_values_with_any_compression_setting(compression: str, make_cache: MakeCache) -> None:
    with make_cache(compression=compression) as cache:
        values: dict[str, Any] = {f"text {number}": f"{number} " * 2000 for number in range(300)}
        values |= {f"list {number}": [f"{number} {part}" for part in range(300)] for number in range(300)}
        values |= {f"object {number}": [collections.OrderedDict(a="x" * 3000, n=number)] for number in range(50)}
        values |= {f"view {number}": bytearray(30_000) for number in range(50)}
        values |= {"large": "x" * 3_000_000, "int": 1}
        cache.put_many(values, 1)
        keys = list(values)
        random.Random(1).shuffle(keys)
        assert cache.get_many(keys) == {key: (values[key], 1) for key in keys}
