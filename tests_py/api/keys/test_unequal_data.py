"""Unequal data never shares a key: nested values of numpy, pandas, Arrow and Polars, with large integers and nulls.

Each seed draws a type and rows of that type. It then changes each part of the rows in turn, by as little as it can.
"""

import math
import random
from decimal import Decimal
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache._keys.text import digest
from support.seeds import seeds

pa = pytest.importorskip("pyarrow")
pl = pytest.importorskip("polars")

# As floats, this number and the next are equal.
LARGE = 1_790_000_000_000_000_001

LEAVES = [
    (pa.int64(), [LARGE, LARGE + 1, 0]),
    (pa.uint64(), [2**64 - 1, 2**64 - 2, 0]),
    (pa.float64(), [math.nan, 0.0, 0.1]),
    (pa.bool_(), [True, False]),
    (pa.string(), ["", "None", "nan"]),
    (pa.binary(), [b"", b"\0"]),
    (pa.decimal128(38, 0), [Decimal(LARGE), Decimal(LARGE + 1)]),
    (pa.timestamp("ns"), [LARGE, LARGE + 1]),
    (pa.timestamp("ns", "UTC"), [LARGE, LARGE + 1]),
    (pa.duration("ns"), [LARGE, LARGE + 1]),
    (pa.time64("ns"), [1000, 2000]),
]


class Kind(NamedTuple):
    """An Arrow type, and a few values of it that all differ. None is not among them."""

    type: Any
    values: list[Any]


def sequences(rng, kind, length):
    """A list of values and nulls, and every list that differs from it in one place."""
    choices = [*kind.values, None]
    first = [rng.randrange(len(choices)) for _ in range(length)]
    changed = {(*first[:at], other, *first[at + 1 :]) for at in range(length) for other in range(len(choices))}
    return [[choices[index] for index in indexes] for indexes in sorted(changed)]


def draw_kind(rng, depth):
    if depth == 0:
        return Kind(*rng.choice([*LEAVES, *LEAVES[:3]]))

    inner = draw_kind(rng, depth - 1)
    pairs = sequences(rng, inner, 2)
    kinds = [
        Kind(pa.list_(inner.type), [[], *pairs]),
        Kind(pa.large_list(inner.type), [[], *pairs]),
        Kind(pa.list_(inner.type, 2), pairs),
        Kind(pa.struct({"a": inner.type, "b": inner.type}), [{"a": a, "b": b} for a, b in pairs]),
        Kind(pa.struct({"id": inner.type}), [{"id": value} for value in [*inner.values, None]]),
        Kind(pa.map_(pa.string(), inner.type), [[], *([("a", a), ("b", b)] for a, b in pairs)]),
    ]
    return rng.choice(kinds)


def in_pandas(array):
    return pd.Series(pd.arrays.ArrowExtensionArray(array))


def in_objects(rows):
    return np.fromiter(rows, dtype=object)


ARROW_HOLDERS = {
    "series": in_pandas,
    "frame": lambda array: {"posts": [in_pandas(array).to_frame()]},
    "array": lambda array: in_pandas(array).array,
    "polars": lambda array: pl.from_arrow(array).to_frame(),
}


@pytest.fixture
def key_for():
    with Cache(nodes=1) as cache:
        yield cache.memoize(lambda data: None).key_for


def assert_distinct(key_for, make, variants):
    seen: dict[str, Any] = {}
    for rows in variants:
        other = seen.setdefault(key_for(make(rows)), rows)
        assert other is rows, f"{rows} and {other} share a key"


@pytest.mark.parametrize("seed", seeds(400, everyday=40))
def test_nested_values_that_differ_in_one_place_have_different_keys(key_for, seed):
    rng = random.Random(seed)
    kind = draw_kind(rng, depth=seed % 4)
    variants = sequences(rng, kind, 3)

    for hold in ARROW_HOLDERS.values():
        assert_distinct(key_for, lambda rows, hold=hold: hold(pa.array(rows, kind.type)), variants)
    assert_distinct(key_for, in_objects, variants)
    assert_distinct(key_for, lambda rows: pd.Series(in_objects(rows), dtype=object), variants)


@pytest.mark.parametrize("seed", seeds(200, everyday=20))
def test_nested_arrow_values_have_one_key_however_they_are_chunked(key_for, seed):
    rng = random.Random(seed)
    kind = draw_kind(rng, depth=seed % 4)
    rows = rng.choice(sequences(rng, kind, 3))

    whole = pa.array(rows, kind.type)
    padded = pa.array([None, *rows, None], kind.type)
    assert key_for(in_pandas(whole)) == key_for(in_pandas(padded[1:-1]))


def mask_of(rows):
    return [row is None for row in rows]


def filled(rows):
    return np.array([row or 0 for row in rows])


def level_of(rows):
    labels = sorted({row for row in rows if row is not None})
    codes = [-1 if row is None else labels.index(row) for row in rows]
    return pd.MultiIndex(levels=[labels, ["a"]], codes=[codes, [0] * len(rows)])


def behind_null_structs(rows):
    structs = pa.StructArray.from_arrays([pa.array(rows)], ["id"], mask=pa.array(mask_of(rows)))
    return in_pandas(pa.ListArray.from_arrays([0, len(rows)], structs))


def behind_null_lists(rows):
    lists = pa.ListArray.from_arrays(list(range(len(rows) + 1)), pa.array(rows), mask=pa.array(mask_of(rows)))
    return in_pandas(pa.ListArray.from_arrays([0, len(rows)], lists))


INTEGER_HOLDERS = {
    "arrow nulls behind null structs": behind_null_structs,
    "arrow nulls behind null lists": behind_null_lists,
    "masked": lambda rows: np.ma.array(filled(rows), mask=mask_of(rows)),
    "records": lambda rows: np.rec.fromarrays([filled(rows), mask_of(rows)]),
    "nullable": lambda rows: pd.arrays.IntegerArray(filled(rows), np.array(mask_of(rows))),
    "nullable index": lambda rows: pd.Index(pd.arrays.IntegerArray(filled(rows), np.array(mask_of(rows)))),
    "categorical": lambda rows: pd.Categorical(in_objects(rows)),
    "sparse": lambda rows: pd.arrays.SparseArray(filled(rows), fill_value=0).astype(pd.SparseDtype("int64", 0)),
    "sparse with nulls": lambda rows: pd.arrays.SparseArray(
        in_objects(math.nan if row is None else row for row in rows), dtype=pd.SparseDtype("int64", math.nan)
    ),
    "level": level_of,
    "level of a frame": lambda rows: pd.DataFrame({"a": range(len(rows))}, index=level_of(rows)),
    "arrow index": lambda rows: pd.Index(in_pandas(pa.array(rows, pa.int64()))),
    "arrow dictionary": lambda rows: in_pandas(pa.array(rows, pa.int64()).dictionary_encode()),
    "arrow dictionary of nulls": lambda rows: in_pandas(pa.array(rows, pa.int64()).dictionary_encode("encode")),
    "arrow list view": lambda rows: in_pandas(pa.array([rows], pa.list_view(pa.int64()))),
    "arrow runs": lambda rows: in_pandas(pa.array(rows, pa.run_end_encoded(pa.int32(), pa.int64()))),
    "arrow tensor": lambda rows: in_pandas(
        pa.ExtensionArray.from_storage(
            pa.fixed_shape_tensor(pa.int64(), [3]), pa.array([rows], pa.list_(pa.int64(), 3))
        )
    ),
}


@pytest.mark.parametrize("holder", INTEGER_HOLDERS)
def test_large_integers_beside_nulls_have_different_keys(key_for, holder):
    numbers = [LARGE, LARGE + 1, None]
    assert_distinct(key_for, INTEGER_HOLDERS[holder], [[LARGE, a, b] for a in numbers for b in numbers])


@pytest.mark.parametrize(
    ("make", "key"),
    [
        (lambda: in_pandas(pa.array([{"id": LARGE}, None])), "62b56aef"),
        (lambda: in_pandas(pa.array([{"id": 1}, {"id": None}])), "e2981843"),
        (lambda: in_pandas(pa.array([["a", None]])), "d37adcda"),
        (lambda: in_pandas(pa.array(["a"], pa.string_view()).dictionary_encode()), "46eb95f3"),
        (lambda: in_pandas(pa.array([{"price": 1.5}, {"price": None}])), "4947789e"),
        (lambda: in_pandas(pa.array([[{"id": LARGE}, None]])), "c0e16370"),
        (lambda: in_pandas(pa.array([[None, [0.5]]], pa.list_(pa.list_(pa.float64(), 1)))), "96f57624"),
        (lambda: level_of([1, None]), "742c39e7"),
        (lambda: pd.CategoricalIndex(["a", None]), "1eff3720"),
    ],
)
def test_data_that_loses_nothing_has_the_key_of_earlier_releases(key_for, make, key):
    assert digest(key_for(make()).partition("(")[2], 4) == key


def test_arrow_union_is_refused(key_for):
    union = pa.UnionArray.from_sparse(pa.array([0, 1], pa.int8()), [pa.array([1, 2]), pa.array(["a", "b"])])
    for array in union, pa.StructArray.from_arrays([union], ["field"]):
        with pytest.raises(TypeError, match="Arrow type sparse_union"):
            key_for(in_pandas(array))
