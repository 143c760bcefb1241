"""Compressed values round-trip, whatever the settings of the writer and the reader."""

import pickle
import threading
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import Cache
from support.fixture_types import MakeCache
from support.samples.encoded import COMPRESSED_VALUES, SOURCE

SETTINGS = ["lz4", "zstd", None]


@pytest.mark.parametrize("compression", SETTINGS)
@pytest.mark.parametrize("name", COMPRESSED_VALUES)
def test_compressed_value_round_trips(name: str, compression: str | None, make_cache: MakeCache) -> None:
    cache = make_cache(compression=compression)
    value = COMPRESSED_VALUES[name]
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
    cache.put_many(COMPRESSED_VALUES, 1)
    again = reopen(cache, compression=reader)
    assert again.get_many(COMPRESSED_VALUES) == {key: (value, 1) for key, value in COMPRESSED_VALUES.items()}
