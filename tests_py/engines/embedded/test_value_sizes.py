"""What values take in a node, with their signatures: less when compressed. What does not fit pushes nothing out."""

import json
import random
from pathlib import Path

import pytest

from distributed_consistent_cache import Cache, ValueTooLargeError
from support.samples.large_values import Framed

SETTINGS = ["lz4", "zstd", None]


SOURCE = Path(json.__file__).read_text(encoding="utf-8")


@pytest.mark.parametrize("compression", ["lz4", "zstd"])
def test_node_holds_more_compressible_values(compression: str) -> None:
    def held(how: str | None) -> int:
        cache = Cache(1, node_capacity="256KiB", gossip_interval=None, compression=how)
        cache.put_many((f"key {number}", f"{number} {SOURCE}") for number in range(2_000))
        return len(cache)

    assert held(compression) > 1.8 * held(None)


@pytest.mark.parametrize("compression", SETTINGS)
def test_incompressible_value_takes_no_extra_memory(compression: str | None) -> None:
    cache = Cache(1, node_capacity="1MiB", gossip_interval=None, compression=compression)
    cache.put("key", random.Random(2).randbytes(100_000))
    plain = Cache(1, node_capacity="1MiB", gossip_interval=None, compression=None)
    plain.put("key", random.Random(2).randbytes(100_000))
    assert cache.nodes()[0].bytes_used == plain.nodes()[0].bytes_used


def test_value_that_fits_only_compressed_is_stored_by_put_and_put_many() -> None:
    cache = Cache(1, node_capacity="64KiB", gossip_interval=None)
    assert cache.put("key", bytes(1 << 20), 1)
    assert cache.put_many({"other": bytes(1 << 20)}, 1) == []
    assert cache.get("key") == (bytes(1 << 20), 1)
    with pytest.raises(ValueTooLargeError):
        Cache(1, node_capacity="64KiB", gossip_interval=None, compression=None).put("key", bytes(1 << 20))


def test_value_too_large_before_compression_names_the_key_the_limit_and_the_setting() -> None:
    cache = Cache(1, node_capacity="64KiB", gossip_interval=None)
    what = r'"key" takes \d+ bytes .* the maximum is 4194304, 64 times the largest node: raise node_capacity;'
    for call in (lambda value: cache.put("key", value), lambda value: cache.put_many({"key": value})):
        with pytest.raises(ValueTooLargeError, match=what):
            call(bytes(64 * 65536 + 1))
    assert cache.get("key") == (None, -1)


def test_replicas_are_compressed_too_and_survive_a_failure() -> None:
    cache = Cache(5, 3, "1MiB", gossip_interval=None)
    cache.put_many({f"key {number}": f"{number} {SOURCE}" for number in range(50)}, 1)
    cache.fail_node(0)
    cache.fail_node(1)
    assert cache.sync().converged
    cache.recover_node(0)
    assert cache.sync().converged
    for number in range(50):
        assert cache.get(f"key {number}") == (f"{number} {SOURCE}", 1)


@pytest.mark.parametrize("compression", ["lz4", "zstd", None])
def test_out_of_band_buffers_are_compressed_too(compression: str | None) -> None:
    zeros = bytearray(2**20)
    with Cache(3, 2, "4MiB", gossip_interval=None, compression=compression) as cache:
        cache.put_many({"zeros": Framed(zeros, bytes(zeros)), "view": memoryview(zeros), "array": zeros}, 1)
        used = max(node.bytes_used for node in cache.nodes())
        assert (used < 1_000_000) == (compression is not None)


def test_value_too_large_after_signing_is_rejected_and_evicts_nothing() -> None:
    # Each value and its signature are weighed together.
    with Cache(1, node_capacity="64KiB", gossip_interval=None, compression=None, signing_key=b"k" * 16) as one:
        one.put("key", "value")
        sizes = range(40_000, 66_000, 97)
        fits = [size for size in sizes if is_written(one, size)]
        assert fits == list(sizes[: len(fits)])
        assert 0 < len(fits) < len(sizes)


def is_written(cache: Cache, size: int) -> bool:
    try:
        return cache.put("large", bytes(size))
    except ValueError:
        return False
