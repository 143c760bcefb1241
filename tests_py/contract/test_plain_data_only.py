"""A cache with decode="plain" reads plain data and runs nothing: any other pickle is refused, and says why."""

import collections
import datetime
import decimal
import fractions
import pickle
import subprocess
import uuid
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import Cache, SerializationError

from .conftest import MakeCache

UTC, NEPAL = datetime.UTC, datetime.timezone(datetime.timedelta(hours=5, minutes=45), "Nepal")

PLAIN: list[Any] = [
    None,
    [True, 1.5, "text", b"bytes", bytearray(b"array"), "\ud800"],
    [2**63, -(2**63) - 1, 2**2039, 2**2040, -(2**100_000)],
    {(1, (2, frozenset({3}))): {4}, "complex": complex(-0.0, 1)},
    datetime.datetime(2026, 2, 28, 23, 59, 59, 999_999, UTC),
    [datetime.datetime(1, 1, 1), datetime.datetime(9999, 12, 31, 1, 2, 3, 4, NEPAL, fold=1)],  # noqa: DTZ001
    {datetime.date(2024, 2, 29): datetime.time(1, 2, 3, 4, UTC, fold=1), "time": datetime.time(23, 59)},
    [datetime.timedelta(-1, 2, 3), datetime.timedelta.max, UTC, NEPAL],
    [decimal.Decimal("1.50"), decimal.Decimal("-Infinity"), decimal.Decimal("sNaN"), decimal.Decimal(10) ** 400],
    {"tuple": ("a", "b"), "other": 1},
    {"tuple": (1, "a", "b"), "time": datetime.time(23, 59), "other": "c", "date": datetime.date(2026, 1, 1)},
    {"a": 1, "b": ("c", 2, "d", 3), "e": None},
    bytes(100_000),
    bytearray(b"x" * 100_000),
    {"large": b"y" * 100_000, "text": "z" * 100_000},
]


@pytest.fixture
def cache(make_cache: MakeCache) -> Cache:
    return make_cache(decode="plain")


@pytest.mark.parametrize("number", range(len(PLAIN)))
def test_plain_data_round_trips(number: int, cache: Cache) -> None:
    value = PLAIN[number]
    cache.put("key", value, 1)
    for back in cache.get("key"), cache.get_many(["key"])["key"], cache.get("key", read_quorum="all"):
        # Tells types, folds, signs of zeros and what is shared; `==` does not.
        assert pickle.dumps(back[0], 5) == pickle.dumps(value, 5)
        assert back[1] == 1


def test_memoryview_is_plain_data(cache: Cache) -> None:
    cache.put("key", memoryview(bytearray(8)).cast("i"))
    assert cache.get("key")[0].tolist() == [0, 0]


NOT_PLAIN: dict[str, Any] = {
    "collections.OrderedDict": collections.OrderedDict(a=1),
    "fractions.Fraction": [1, {"deep": fractions.Fraction(1, 3)}],
    # Python 3.13 has it elsewhere.
    f"{type(Path()).__module__}.PosixPath": Path("/"),
    "uuid.UUID": uuid.UUID(int=1),
    "builtins.len": len,
}


@pytest.mark.parametrize("name", NOT_PLAIN)
def test_other_types_are_rejected_by_name(name: str, cache: Cache) -> None:
    cache.put("the key", NOT_PLAIN[name], 1)
    for read in (
        lambda: cache.get("the key"),
        lambda: cache.get_many(["the key"]),
        lambda: cache.get("the key", read_quorum="all"),
    ):
        with pytest.raises(SerializationError, match=f'"the key".*would import {name}.*decode="plain"') as raised:
            read()
        assert type(raised.value.__cause__) is ValueError
    assert "the key" in cache


class Runs:
    """Runs a command when it is read."""

    def __reduce__(self) -> Any:
        return subprocess.call, (["touch", "/tmp/this must not be there"],)


def test_plain_decoding_runs_no_code(cache: Cache) -> None:
    cache.put("key", [Runs()])
    with pytest.raises(SerializationError, match=r"would import subprocess\.call"):
        cache.get("key")
    assert not Path("/tmp/this must not be there").exists()


@pytest.mark.parametrize("size", [100, 100_000])
def test_bare_buffers_are_plain_whatever_their_size(size: int, cache: Cache) -> None:
    fixed, changing = bytes(size), bytearray(b"x" * size)
    cache.put("key", [pickle.PickleBuffer(fixed), pickle.PickleBuffer(changing), [1], "tail"], 1)
    assert cache.get("key") == ([fixed, changing, [1], "tail"], 1)
    assert list(map(type, cache.get("key")[0][:2])) == [bytes, bytearray]


def test_invalid_argument_error_lists_the_valid_values(make_cache: MakeCache) -> None:
    with pytest.raises(ValueError, match='decode is \'json\', but must be "pickle" or "plain"'):
        make_cache(decode="json")
    with pytest.raises(TypeError, match="decode must be str, not int"):
        make_cache(decode=1)
