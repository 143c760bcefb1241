"""Containers of plain values come back exactly as `pickle.loads` gives them, shared references included."""

import datetime
import gc
import pickle
import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeAlias

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from distributed_consistent_cache import Cache

atoms = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(allow_nan=False),
    st.text(st.characters(codec=None), max_size=40),
    st.binary(max_size=40),
)
hashable = st.recursive(
    atoms, lambda inner: st.one_of(st.tuples(inner, inner), st.frozensets(inner, max_size=4)), max_leaves=6
)
trees = st.recursive(
    st.one_of(hashable, st.sets(hashable, max_size=5)),
    lambda inner: st.one_of(
        st.lists(inner, max_size=6),
        st.lists(inner, max_size=5).map(tuple),
        st.dictionaries(hashable, inner, max_size=6),
    ),
    max_leaves=20,
)


Through: TypeAlias = Callable[[Any], Any]


@pytest.fixture
def through(cache: Cache) -> Through:
    """Puts a value and gets it."""

    def put_and_get(value: Any) -> Any:
        assert cache.put("key", value)
        return cache.get("key")[0]

    return put_and_get


def shape(value: Any) -> str:
    """All that tells a value from another: types, contents, the order of what has one."""
    kind = type(value).__name__
    if isinstance(value, dict):
        return kind + "{" + ",".join(shape(key) + ":" + shape(one) for key, one in value.items()) + "}"
    if isinstance(value, list | tuple):
        return kind + "[" + ",".join(map(shape, value)) + "]"
    if isinstance(value, set | frozenset):
        return kind + "<" + ",".join(sorted(map(shape, value))) + ">"
    return kind + repr(value)


# One cache has them all, one after the other.
@pytest.mark.slow
@settings(max_examples=100, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(value=trees)
def test_any_tree_decodes_as_with_pickle(through: Through, value: Any) -> None:
    assert shape(through(value)) == shape(pickle.loads(pickle.dumps(value, 5)))


@pytest.mark.parametrize("count", [0, 1, 2, 3, 4, 255, 256, 999, 1000, 1001, 2500])
def test_containers_of_every_length_round_trip(count: int, through: Through) -> None:
    for value in (list(range(count)), tuple(range(count)), {str(n): n for n in range(count)}, set(range(count))):
        assert shape(through(value)) == shape(value)
        assert shape(through([value, {"key": value}])) == shape([value, {"key": value}])


def test_decoding_preserves_object_identity(through: Through) -> None:
    inner: list[int] = [1]
    first, second, third = through([inner, inner, [1]])
    assert first is second
    assert first is not third
    first.append(2)
    assert (second, third) == ([1, 2], [1])
    text = "a text of some length"
    one, two = through((text, text))
    assert one is two


def test_decoding_preserves_cycles(through: Through) -> None:
    endless: list[Any] = [1]
    endless.append(endless)
    back = through(endless)
    assert back[1] is back
    knot: dict[str, Any] = {"list": []}
    knot["list"].append(knot)
    back = through(knot)
    assert back["list"][0] is back


@dataclass
class Point:
    x: int
    y: list[int]


class Named(dict[str, int]):
    """A subclass is not plain."""


def test_non_plain_data_falls_back_to_pickle(through: Through) -> None:
    shared = [1]
    for value in (
        {"when": datetime.datetime(2026, 1, 2, 3, 4, 5, tzinfo=datetime.UTC)},
        [shared, Point(1, shared), shared],
        {"deep": [{"deeper": (Named(a=1), {2**70})}]},
        [1.5, complex(1, 2), bytearray(b"bytes")],
        {"int": 2**200, "sign": -(2**63), "edge": [2**63, -(2**63) - 1]},
    ):
        back = through(value)
        assert back == value
        assert type(back) is type(value)
    back = through([shared, Point(1, shared), shared])
    assert back[0] is back[1].y is back[2]


def test_equal_keys_of_different_types_and_nan_decode_as_with_pickle(through: Through) -> None:
    nan = float("nan")
    back = through({1: "int", "1": "text", nan: "nan", b"1": "bytes", (1, 2): "pair", None: "none"})
    assert list(map(repr, back)) == ["1", "'1'", "nan", "b'1'", "(1, 2)", "None"]


def test_wide_rows_keep_their_own_keys_and_order(through: Through) -> None:
    names = [f"column {index}" for index in range(12)]
    layouts = [names, names, names[::-1], names[::-1], names[:8], names, [*names[:11], "other"], names, names]
    rows = [{name: [number, name] for name in layout} for number, layout in enumerate(layouts)]
    assert [list(row.items()) for row in through(rows)] == [list(row.items()) for row in rows]


def test_keys_that_differ_in_one_character_stay_apart(through: Through) -> None:
    keys = ["a" * before + odd + "a" * after for before in range(33) for after in range(33 - before) for odd in "ab\0"]
    value = dict.fromkeys(keys, 1)
    for _ in range(2):
        assert list(through(value)) == list(value)


def test_reading_leaks_nothing(cache: Cache) -> None:
    text = "a text that is not interned"
    values: list[Any] = [
        {"id": 1, "name": text, "list": [1, 2, {"a": (1, 2)}]},
        [text, text, {"x": [text]}],
        {"bails out": [1, 2, [3, datetime.date(2026, 1, 1)]]},
    ]
    for number, value in enumerate(values):
        cache.put(f"leak {number}", value)

    def read() -> int:
        for _ in range(2000):
            for number in range(len(values)):
                cache.get(f"leak {number}")
        gc.collect()
        return sys.getallocatedblocks()

    read()
    assert abs(read() - read()) < 100
