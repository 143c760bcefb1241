"""Any picklable value comes back equal and of the same type, as a copy that no other caller shares."""

import collections
import copy
import math
import random
import re
import struct
import sys
import weakref
from collections.abc import Callable
from typing import Any, TypeAlias

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from distributed_consistent_cache import Cache
from support.samples.values import (
    LENGTHS,
    LONG_LENGTHS,
    MUTABLE,
    OBJECTS,
    OwnText,
    Person,
    change,
    is_same,
)

RoundTrip: TypeAlias = Callable[[Any], Any]


@pytest.fixture
def round_trip(cache: Cache) -> RoundTrip:
    """Put and get; all the ways to read say the same."""

    def put_and_get(value: Any) -> Any:
        assert cache.put("key", value) is True
        found, timestamp = cache.get("key")
        assert timestamp > 0
        for same in (cache.get_many(["key"])["key"][0], cache.get("key", read_quorum="all")[0]):
            assert is_same(same, found)
        return found

    return put_and_get


ALPHABETS = ["a", "é", "€", "\U0001f980", "\0", "\x7f", "\x80", "a€"]


@pytest.mark.parametrize("length", LENGTHS + LONG_LENGTHS)
def test_bytes_and_text_of_every_length_round_trip(length: int, round_trip: RoundTrip) -> None:
    some = random.Random(length).randbytes(length)
    assert is_same(round_trip(some), some)
    for alphabet in ALPHABETS if length < 10**6 else ALPHABETS[:1]:
        text = (alphabet * length)[:length]
        assert is_same(round_trip(text), text)
        # As many bytes in UTF-8 as the length, or a few less.
        text = alphabet * (length // len(alphabet.encode()))
        assert is_same(round_trip(text), text)


@pytest.mark.parametrize(
    "text",
    ["\ud800", "a\udfff", "a\ud83db", "\ud83d\ude00", "\udc80" * 300, "x" * 70_000 + "\ud800"],
    ids=["high", "low", "between", "pair", "many", "long"],
)
def test_text_with_surrogates_round_trips(text: str, round_trip: RoundTrip) -> None:
    assert is_same(round_trip(text), text)


@pytest.mark.parametrize("bits", [*range(66), 127, 128, 255, 256, 2039, 2040, 2041, 100_000])
def test_integers_of_every_length_round_trip(bits: int, round_trip: RoundTrip) -> None:
    for near in range(-2, 3):
        for sign in (1, -1):
            integer = sign * (2**bits + near)
            assert is_same(round_trip(integer), integer)


FLOATS = [0.0, -0.0, 1.5, -1.5, math.inf, -math.inf, math.nan, 5e-324, 2.2250738585072014e-308, 1.7976931348623157e308]


@pytest.mark.parametrize("value", FLOATS, ids=repr)
def test_floats_round_trip_bit_by_bit(value: float, round_trip: RoundTrip) -> None:
    assert is_same(round_trip(value), value)


@pytest.mark.parametrize("bits", [0x7FF8000000000001, 0xFFF8000000000000, 0x7FF80000ABCDEF00])
def test_a_nan_keeps_its_bits(bits: int, round_trip: RoundTrip) -> None:
    (value,) = struct.unpack("<d", struct.pack("<Q", bits))
    assert struct.pack("<d", round_trip(value)) == struct.pack("<Q", bits)


@pytest.mark.parametrize("value", [None, True, False])
def test_singleton_keeps_its_identity(value: Any, round_trip: RoundTrip) -> None:
    assert round_trip(value) is value


plain = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.integers(-(2**70), 2**70),
    st.floats(),
    # All code points, also surrogates.
    st.text(st.characters(), max_size=300),
    st.binary(max_size=300),
)
nested = st.recursive(
    plain,
    lambda inner: st.one_of(
        st.lists(inner, max_size=5),
        st.lists(inner, max_size=5).map(tuple),
        st.dictionaries(st.one_of(st.text(max_size=10), st.integers()), inner, max_size=5),
    ),
    max_leaves=20,
)


# One cache has them all, one after the other.
@pytest.mark.slow
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(value=nested)
def test_any_value_round_trips(round_trip: RoundTrip, value: Any) -> None:
    assert is_same(round_trip(value), value)


@pytest.mark.parametrize("number", range(len(OBJECTS)))
def test_object_round_trips_with_its_type(number: int, round_trip_of_any: RoundTrip) -> None:
    value = OBJECTS[number]
    found = round_trip_of_any(value)
    assert type(found) is type(value)
    if isinstance(value, Exception):
        assert found.args == value.args
    else:
        assert found == value


@pytest.fixture
def round_trip_of_any(cache: Cache) -> RoundTrip:
    """Put and get, where values are not equal to themselves."""

    def put_and_get(value: Any) -> Any:
        assert cache.put("key", value) is True
        return cache.get("key")[0]

    return put_and_get


def test_subclass_keeps_its_attributes(round_trip_of_any: RoundTrip) -> None:
    text = OwnText("text")
    text.note = "kept"
    assert round_trip_of_any(text).note == "kept"
    found = round_trip_of_any(collections.defaultdict(list, {"a": [1]}))
    assert found["new"] == []


def test_a_compiled_pattern_round_trips(round_trip_of_any: RoundTrip) -> None:
    assert round_trip_of_any(re.compile("a+", re.IGNORECASE)).fullmatch("AAA")


def test_a_value_that_contains_itself_round_trips(round_trip_of_any: RoundTrip) -> None:
    loop: list[Any] = [1]
    loop.append(loop)
    found = round_trip_of_any(loop)
    assert found[0] == 1
    assert found[1] is found
    ada = Person("Ada")
    ada.friends.append(ada)
    found = round_trip_of_any(ada)
    assert found.friends[0] is found


def test_shared_references_within_a_value_are_preserved(round_trip_of_any: RoundTrip) -> None:
    shared = [1]
    one, other, different = round_trip_of_any((shared, shared, [1]))
    assert one is other
    assert one is not different


def test_value_at_pickles_depth_limit_round_trips(round_trip_of_any: RoundTrip) -> None:
    deep: list[Any] = []
    for _ in range(300):
        deep = [deep]
    found = round_trip_of_any(deep)
    depth = 0
    while found:
        (found,) = found
        depth += 1
    assert depth == 300


def test_a_value_of_64_mb_round_trips(cache: Cache) -> None:
    value = random.Random(1).randbytes(1 << 20) * 64
    assert cache.put("bytes", value, 1) is True
    assert cache.put("text", "é" * (1 << 24), 1) is True
    assert cache.put("list", [value[:1000]] * 100_000, 1) is True
    assert cache.get("bytes") == (value, 1)
    assert cache.get("text") == ("é" * (1 << 24), 1)
    assert cache.get("list") == ([value[:1000]] * 100_000, 1)


def test_each_get_returns_a_new_object(cache: Cache) -> None:
    value = {"list": [1, 2]}
    cache.put("each", value)
    first, second = cache.get("each")[0], cache.get("each")[0]
    assert first is not value
    assert first is not second
    assert first["list"] is not second["list"]


@pytest.mark.parametrize("number", range(len(MUTABLE)))
@pytest.mark.parametrize("bulk", [False, True], ids=["one", "bulk"])
def test_changing_an_object_after_put_or_get_never_changes_the_cache(number: int, bulk: bool, cache: Cache) -> None:
    value = copy.deepcopy(MUTABLE[number])
    before = copy.deepcopy(value)
    if bulk:
        cache.put_many({"key": value}, 1)
    else:
        cache.put("key", value, 1)
    change(value)
    assert cache.get("key") == (before, 1)
    for found in (cache.get("key")[0], cache.get_many(["key"])["key"][0], cache.get("key", read_quorum="all")[0]):
        change(found)
    assert cache.get("key") == (before, 1)
    assert cache.get("key", read_quorum="all") == (before, 1)


def test_cache_keeps_no_reference_to_written_or_returned_objects(cache: Cache) -> None:
    value = Person("Ada")
    cache.put("kept", value)
    cache.put_many({"kept": value})
    found = cache.get("kept")[0]
    references = weakref.ref(value), weakref.ref(found)
    del value, found
    assert [reference() for reference in references] == [None, None]


def test_calls_leave_no_reference_behind(cache: Cache) -> None:
    key, value, default, timestamp = "a key of its own", ["a value"], object(), 2**50 + 7
    watched: list[Any] = [key, value, default, timestamp]

    def work() -> None:
        for _ in range(200):
            cache.put(key, value, timestamp)
            cache.get(key, default)
            cache.get("missing", default)
            cache.put_many([(key, value, timestamp)])
            cache.put_many({key: value}, timestamp)
            cache.get_many([key, "missing"])
            cache.remove_many([key], timestamp - 1)
            cache.remove(key, timestamp - 1)
            assert key in cache

    work()
    before = [sys.getrefcount(one) for one in watched]
    work()
    assert [sys.getrefcount(one) for one in watched] == before
