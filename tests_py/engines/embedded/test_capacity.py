"""A node never uses more bytes than it has, and holds as much as it can. What can never fit is an error that pushes
nothing out."""

import contextlib
import random
import re
from collections.abc import Iterator

import pytest

from distributed_consistent_cache import Cache, CacheError, ValueTooLargeError
from support.helpers import copies, owners_hold, state


def check_bound(cache: Cache) -> None:
    for node in cache.nodes():
        assert 0 <= node.bytes_used <= node.bytes_max, node
        assert 0 <= node.marker_bytes <= node.bytes_used, node


SHAPES = [(1, 1), (2, 2), (3, 2), (8, 3), (10, 10), (100, 1), (100, 3), (100, 100)]


@pytest.mark.parametrize(("nodes", "replicas"), SHAPES)
@pytest.mark.parametrize("capacity", ["16KiB", "64KiB", "1MiB"])
def test_new_cache_stores_values_within_its_capacity(nodes: int, replicas: int, capacity: str) -> None:
    cache = Cache(nodes, replicas, capacity, gossip_interval=None, compression=None)
    check_bound(cache)
    for number in range(3):
        assert cache.put(f"key {number}", number, 1) is True
        assert owners_hold(cache, f"key {number}") == [(number, 1)] * replicas
    check_bound(cache)


@pytest.mark.parametrize("nodes", [1, 2, 3, 5, 8, 10, 20, 50, 100])
def test_bookkeeping_of_an_empty_node_of_1_mib_takes_at_most_3_percent(nodes: int) -> None:
    for node in Cache(nodes, gossip_interval=None, compression=None).nodes():
        assert node.bytes_used <= 0.03 * node.bytes_max, node


@pytest.mark.parametrize(("nodes", "replicas"), [(1, 1), (3, 1), (3, 2), (5, 3)])
def test_a_node_of_1_mib_holds_5500_entries_of_16_byte_keys_and_100_byte_values(nodes: int, replicas: int) -> None:
    cache = Cache(nodes, replicas, gossip_interval=None, compression=None)
    cache.put_many((f"{number:016}", bytes(100)) for number in range(7000 * nodes // replicas))
    for node in cache.nodes():
        assert node.evictions > 0, node
        assert node.entries >= 5500, node


@pytest.mark.parametrize(
    ("nodes", "replicas", "capacity"), [(1, 1, "16KiB"), (3, 2, "64KiB"), (5, 3, "32KiB"), (2, 2, "1MiB")]
)
def test_no_step_takes_a_node_beyond_its_capacity(nodes: int, replicas: int, capacity: str) -> None:
    cache = Cache(nodes, replicas, capacity, gossip_interval=None, compression=None)
    rng = random.Random(5)
    size_max = cache.nodes()[0].bytes_max
    down: set[int] = set()
    for step in range(3000):
        key = "k" * rng.choice([1, 5, 20, 200]) + str(rng.randrange(300))
        match rng.randrange(12):
            case 0:
                cache.remove(key)
            case 1:
                cache.get(key)
            case 2:
                cache.put_many({f"{key} {number}": number for number in range(rng.randrange(50))})
            case 3 if step % 5 == 0 and nodes > 1:
                node = rng.randrange(nodes)
                if node in down:
                    down.remove(node)
                    cache.recover_node(node)
                elif len(down) < nodes - 1:
                    down.add(node)
                    cache.fail_node(node, lose_memory=rng.random() < 0.5)
            case 4:
                cache.gossip()
            case 5 if step % 10 == 0:
                cache.clear()
            case 6:
                with pytest.raises(ValueTooLargeError):
                    cache.put(key, rng.randbytes(size_max))
            case _:
                # What nodes must remember of many failures may leave no room for half a node.
                with contextlib.suppress(ValueTooLargeError):
                    cache.put(key, rng.randbytes(int(rng.paretovariate(0.5) * 8) % (size_max // 2)))
        check_bound(cache)


def largest_value(cache: Cache, key: str) -> int:
    """The length of the longest bytes that the cache takes under this key, found by trying."""
    low, high = 0, cache.nodes()[0].bytes_max
    while low + 1 < high:
        middle = (low + high) // 2
        try:
            cache.put(key, bytes(middle))
            low = middle
        except ValueTooLargeError:
            high = middle
    return low


@pytest.mark.parametrize("capacity", ["16KiB", "64KiB", "1MiB", "4MiB"])
@pytest.mark.parametrize("key", ["k", "k" * 3000], ids=len)
def test_value_within_the_size_limit_is_stored_on_every_owner(capacity: str, key: str) -> None:
    cache = Cache(3, 2, capacity, gossip_interval=None, compression=None)
    for others in (0, 10, 1000):
        cache.put_many((f"other {number}", number) for number in range(others))
        length = largest_value(cache, key)
        assert length > 0.6 * cache.nodes()[0].bytes_max - len(key)
        # What nodes must remember grows a little with each write, so at the very edge the answer may change; but what
        # is accepted is kept.
        for size in (*range(length - 40, length + 1), int(length * 0.9), length // 2):
            try:
                assert cache.put(key, bytes(size)) is True
            except ValueTooLargeError:
                assert size > 0.9 * length
                continue
            assert copies(cache, key) == 2
            assert cache.get(key)[0] == bytes(size)
        check_bound(cache)


def test_too_large_a_value_names_both_sizes_and_evicts_nothing() -> None:
    cache = Cache(3, 2, "64KiB", gossip_interval=None, compression=None)
    cache.put_many((f"key {number}", number, 5) for number in range(100))
    before = state(cache)
    keys = ["key 7", "new"]
    for key in keys:
        for call in (
            lambda value, key=key: cache.put(key, value, 9),
            lambda value, key=key: cache.put_many({key: value}, 9),
            lambda value, key=key: cache.node(0).put(key, value, 9),
            lambda value, key=key: cache.put(key, value, 1),
        ):
            for value in (bytes(70_000), "x" * 70_000, [bytes(70_000)], bytes(65536)):
                with pytest.raises(ValueTooLargeError) as raised:
                    call(value)
                sizes = [int(size) for size in re.findall(r"\d{4,}", str(raised.value))]
                assert len(sizes) == 2, str(raised.value)
                taken, room = sizes
                assert len(value) <= 1 or len(value) <= taken <= len(value) + 500
                assert 0.7 * 65536 <= room < 65536 < taken + room
                assert str(raised.value).endswith("nothing was written and nothing was evicted")
                assert isinstance(raised.value, ValueError | CacheError)
                assert state(cache) == before


def test_the_smallest_node_sets_how_large_a_value_may_be() -> None:
    cache = Cache(2, 2, "256KiB", gossip_interval=None, compression=None)
    small = cache.add_node("64KiB")
    key = next(key for key in map(str, range(1000)) if small in cache.owners(key))
    cache.remove_node(small)

    value = bytes(100_000)
    assert cache.put(key, value) is True
    assert cache.add_node("64KiB") == small
    with pytest.raises(ValueTooLargeError, match="smallest of its nodes"):
        cache.put(key, value)
    assert cache.get(key)[0] == value
    cache.remove_node(small)
    assert cache.put(key, value) is True


def test_node_with_a_custom_capacity_holds_its_share() -> None:
    cache = Cache(2, 1, "64KiB", gossip_interval=None, compression=None)
    large = cache.add_node("1MiB")
    cache.put_many((f"{number:016}", bytes(100)) for number in range(10_000))
    check_bound(cache)
    sizes = {node.id: node.bytes_max for node in cache.nodes()}
    assert sizes == {0: 65536, 1: 65536, large: 2**20}
    assert cache.nodes()[large].entries > 2 * cache.nodes()[0].entries


def test_a_key_may_be_too_large_for_a_small_node_too() -> None:
    cache = Cache(1, node_capacity="16KiB", gossip_interval=None, compression=None)
    with pytest.raises(ValueTooLargeError):
        cache.put("k" * 20_000, None)
    assert cache.get("k" * 20_000) == (None, -1)
    assert cache.nodes()[0].entries == 0


def growing_and_shrinking(sizes: int) -> Iterator[bytes]:
    for size in [*range(0, sizes, 97), *range(sizes, 0, -97)]:
        yield bytes(size)


def test_overwrite_frees_the_memory_of_the_old_value() -> None:
    cache = Cache(2, 2, "64KiB", gossip_interval=None, compression=None)
    cache.put("key", b"")
    first = [node.bytes_used for node in cache.nodes()]
    for value in growing_and_shrinking(40_000):
        assert cache.put("key", value) is True
        for node in cache.nodes():
            assert len(value) <= node.bytes_used <= max(first) + len(value) + 100
    cache.put("key", b"")
    # But for what a clock may have grown by.
    assert all(node.bytes_used <= max(first) + 64 for node in cache.nodes())
    assert sum(node.evictions for node in cache.nodes()) == 0


def test_remove_frees_the_memory_of_the_entry() -> None:
    cache = Cache(2, 2, "256KiB", gossip_interval=None, compression=None)
    for _ in range(50):
        cache.put_many((f"key {number}", bytes(1000)) for number in range(150))
        assert cache.remove_many(f"key {number}" for number in range(150)) == 150
        for node in cache.nodes():
            assert node.entries == 0
            # What is remembered of removes has an eighth of the node.
            assert node.bytes_used < 0.3 * node.bytes_max
    assert sum(node.evictions for node in cache.nodes()) == 0


@pytest.mark.parametrize("what", ["remove", "clear"])
def test_node_full_of_tombstones_accepts_puts(what: str) -> None:
    cache = Cache(1, node_capacity="64KiB", gossip_interval=None, compression=None)
    for number in range(20_000):
        key = f"key {number}"
        if what == "clear" and number % 100 == 0:
            cache.clear()
        cache.put(key, number)
        if what == "remove":
            cache.remove(key)
    check_bound(cache)
    node = cache.nodes()[0]
    assert node.marker_bytes <= node.bytes_max / 8 + 1000
    cache.put_many((f"{number:016}", bytes(100)) for number in range(1000))
    # Seven eighths of what fits into a node that remembers nothing, less its bookkeeping.
    assert cache.nodes()[0].entries >= 0.7 * 5500 / 16
