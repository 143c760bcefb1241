"""A cache with decode="plain" reads plain data and runs nothing: any other pickle is refused, and says why."""

import pickle
import subprocess
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import Cache, SerializationError
from support.fixture_types import MakeCache
from support.samples.plain_data import NOT_PLAIN, PLAIN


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
