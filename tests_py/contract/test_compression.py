"""Compressed values round-trip, whatever the settings of the writer and the reader."""

import json
import pickle
import random
import threading
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import Cache

from .conftest import MakeCache

SETTINGS = ["lz4", "zstd", None]
SOURCE = Path(json.__file__).read_text(encoding="utf-8")

VALUES: dict[str, Any] = {
    "a long text": SOURCE * 3,
    "bytes that repeat": bytes(100_000),
    "bytes of a text": SOURCE.encode() * 3,
    "random bytes": random.Random(1).randbytes(50_000),
    "a dict of lines": {"lines": SOURCE.splitlines(), "n": 1},
    "an object of a class": Path("/" + "a/" * 2_000),
    "one byte too short to be packed": "x" * 1_011,
    "just long enough": "x" * 1_020,
    "a text that is no ASCII": "\N{SNOWMAN}" * 5_000,
    "a text with lone surrogates": "\ud800" * 5_000,
    "a text above a pickle's frame": "text" * 50_000,
    "numbers": list(range(5_000)),
}


@pytest.mark.parametrize("compression", SETTINGS)
@pytest.mark.parametrize("name", VALUES)
def test_compressed_value_round_trips(name: str, compression: str | None, make_cache: MakeCache) -> None:
    cache = make_cache(compression=compression)
    value = VALUES[name]
    assert cache.put("key", value, 1)
    assert cache.get("key") == (value, 1)
    assert cache.get_many(["key"]) == {"key": (value, 1)}
    assert cache.get("key", read_quorum="all") == (value, 1)
    assert cache.put("key", value, 1), "the very same value"
    cache.put_many({f"key {number}": value for number in range(3)}, 2)
    assert cache.get("key 2") == (value, 2)


def test_threads_compress_and_decompress_concurrently(make_cache: MakeCache) -> None:
    caches = [make_cache(compression=compression) for compression in ("lz4", "zstd")]
    wrong: list[object] = []

    def work(thread: int) -> None:
        for number in range(60):
            for cache in caches:
                value = f"{thread} {number} {SOURCE}"
                cache.put(f"{thread} {number}", value, 1)
                if cache.get(f"{thread} {number}") != (value, 1):
                    wrong.append((thread, number))

    threads = [threading.Thread(target=work, args=(thread,)) for thread in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not wrong


@pytest.mark.parametrize(
    ("compression", "error"),
    [("lz77", ValueError), ("on", ValueError), ("lz 4", ValueError), (1, TypeError), (True, TypeError)],
)
def test_unknown_compression_is_rejected_by_name(
    compression: Any, error: type[Exception], make_cache: MakeCache
) -> None:
    with pytest.raises(error, match="compression"):
        make_cache(compression=compression)


def test_compressed_pickle_is_read_by_the_pickle_module(cache: Cache) -> None:
    # A class whose pickle is long: it is unpacked, and pickle reads it.
    value = pickle.PickleBuffer  # a class is pickled by its name, and is short
    cache.put("class", value)
    assert cache.get("class")[0] is value
    cache.put("paths", [Path(SOURCE[:200])] * 3 + [Path(f"{number}/{SOURCE[:300]}") for number in range(20)])
    assert cache.get("paths")[0][5] == Path(f"2/{SOURCE[:300]}")


@pytest.mark.parametrize("reader", SETTINGS)
@pytest.mark.parametrize("writer", SETTINGS)
def test_values_are_readable_with_another_compression_setting(
    writer: str | None, reader: str | None, make_cache: MakeCache, reopen: MakeCache
) -> None:
    cache = make_cache(compression=writer)
    cache.put_many(VALUES, 1)
    again = reopen(cache, compression=reader)
    assert again.get_many(VALUES) == {key: (value, 1) for key, value in VALUES.items()}
