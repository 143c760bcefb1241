"""What values take in a node, with their signatures: less when compressed. What does not fit pushes nothing out."""

import json
import random
from pathlib import Path

import pytest

from contract.test_large_values import Framed
from distributed_consistent_cache import Cache, ValueTooLargeError

SETTINGS = ["lz4", "zstd", None]


SOURCE = Path(json.__file__).read_text(encoding="utf-8")


@pytest.mark.parametrize("compression", ["lz4", "zstd"])
def test_a_node_holds_more_of_what_repeats(compression: str) -> None:
    def held(how: str | None) -> int:
        cache = Cache(1, node_capacity="256KiB", gossip_interval=None, compression=how)
        cache.put_many((f"key {number}", f"{number} {SOURCE}") for number in range(2_000))
        return len(cache)

    assert held(compression) > 1.8 * held(None)


@pytest.mark.parametrize("compression", SETTINGS)
def test_what_does_not_shrink_takes_no_more_room(compression: str | None) -> None:
    cache = Cache(1, node_capacity="1MiB", gossip_interval=None, compression=compression)
    cache.put("key", random.Random(2).randbytes(100_000))
    plain = Cache(1, node_capacity="1MiB", gossip_interval=None, compression=None)
    plain.put("key", random.Random(2).randbytes(100_000))
    assert cache.nodes()[0].bytes_used == plain.nodes()[0].bytes_used


def test_a_value_that_fits_only_when_it_is_packed_is_written_one_by_one_and_in_bulk() -> None:
    cache = Cache(1, node_capacity="64KiB", gossip_interval=None)
    assert cache.put("key", bytes(1 << 20), 1)
    assert cache.put_many({"other": bytes(1 << 20)}, 1) == []
    assert cache.get("key") == (bytes(1 << 20), 1)
    with pytest.raises(ValueTooLargeError):
        Cache(1, node_capacity="64KiB", gossip_interval=None, compression=None).put("key", bytes(1 << 20))


def test_a_value_that_is_too_large_before_it_is_packed_says_its_key_the_most_and_what_to_raise() -> None:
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


def test_a_value_that_fits_no_more_once_it_is_signed_is_too_large_and_pushes_nothing_out() -> None:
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
