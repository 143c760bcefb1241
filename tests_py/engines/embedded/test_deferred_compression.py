"""By default, values are compressed only when the nodes need the room. A full cache holds as much as with "lz4"."""

import random

import pytest

from distributed_consistent_cache import Cache

WORDS = [f"{number:x}word" for number in range(200)]
NODE_BYTES = 1 << 20


def page(number, length=5000):
    return " ".join(random.Random(number).choices(WORDS, k=length // 4))[:length]


def pages(count):
    return {f"page:{number}": page(number, [1500, 5000, 5000, 20_000][number % 4]) for number in range(count)}


def open_cache(nodes=1, replicas=None, **options):
    return Cache(nodes, replicas, NODE_BYTES, gossip_interval=None, **options)


def put_each(cache, items):
    for key, value in items.items():
        cache.put(key, value, ttl=3600 if len(key) % 2 else None)


def put_batch(cache, items):
    cache.put_many(items)


def values(cache):
    return {key: value for key, (value, _) in cache.get_many(list(cache)).items()}


def test_cache_with_room_compresses_nothing_unless_asked_to():
    items = pages(80)
    with open_cache() as default, open_cache(compression="lz4") as explicit:
        for cache in (default, explicit) * 5:
            put_each(cache, items)

        assert default.stats().values.tried == 0
        assert explicit.stats().values.packed == 400
        assert values(default) == items


@pytest.mark.parametrize("put", [put_each, put_batch])
@pytest.mark.parametrize(("nodes", "replicas"), [(1, 1), (3, 3), (5, 2)])
def test_data_that_fits_only_when_compressed_is_kept(nodes, replicas, put):
    items = pages(210 * nodes // replicas)
    with open_cache(nodes, replicas) as cache:
        put(cache, items)

        assert sum(map(len, items.values())) * replicas > 1.5 * nodes * NODE_BYTES
        assert cache.stats().evictions == 0
        assert values(cache) == items


@pytest.mark.parametrize("put", [put_each, put_batch])
def test_full_cache_holds_as_much_although_its_first_values_stay_in_use(put):
    first = pages(60)
    others = list(pages(600).items())[60:]
    with open_cache() as default, open_cache(compression="lz4") as explicit:
        for cache in (default, explicit):
            put(cache, first)
            for start in range(0, len(others), 20):
                assert len(cache.get_many(first)) == 60
                put(cache, dict(others[start : start + 20]))

        assert explicit.stats().evictions > 0
        assert set(default) == set(explicit)


def test_large_value_compresses_the_others_instead_of_evicting_them():
    items = pages(80) | {"large": random.Random(0).randbytes(NODE_BYTES // 2)}
    with open_cache() as cache:
        put_each(cache, items)
        assert values(cache) == items


def test_value_that_fits_only_when_compressed_is_stored_in_an_empty_cache():
    with Cache(1, node_capacity="64KiB") as cache:
        assert cache.put("key", "a" * 64_000)
        assert cache.get_value("key") == "a" * 64_000


def test_incompressible_value_is_tried_once():
    items = {f"noise:{number}": random.Random(number).randbytes(5000) for number in range(600)}
    with open_cache() as cache:
        put_each(cache, items)

        assert cache.stats().values.tried == 600
        assert values(cache).items() <= items.items()


def test_ttl_and_lru_order_survive_the_compression():
    with open_cache(node_entries=200) as cache:
        for number in range(201):
            cache.put(f"page:{number}", page(number), ttl=3600)

        assert cache.stats().values.packed > 0
        assert "page:0" not in cache
        assert all(3000 < cache.ttl(f"page:{number}") <= 3600 for number in range(1, 201))


def test_copies_of_a_recovered_node_are_compressed_too():
    items = pages(210)
    with open_cache(2, 2) as cache:
        put_each(cache, pages(80))
        cache.fail_node(0)
        cache.recover_node(0)
        put_each(cache, dict(list(items.items())[80:]))
        cache.fail_node(1)

        assert values(cache) == items


def test_snapshot_of_uncompressed_values_leaves_room_after_a_load(tmp_path):
    items = pages(210)
    with open_cache() as cache:
        put_each(cache, pages(80))
        cache.save(tmp_path / "snapshot")

    with Cache.load(tmp_path / "snapshot") as cache:
        put_each(cache, dict(list(items.items())[80:]))
        assert values(cache) == items


@pytest.mark.parametrize("compression", ["lz4", "zstd", None])
@pytest.mark.parametrize("length", [5000, 60_000])
def test_snapshot_fits_a_smaller_cache_as_if_its_values_had_been_compressed(tmp_path, compression, length):
    items = {f"page:{number}": f"{number}{'<td>' * (length // 4)}" for number in range(700_000 // length)}
    with open_cache() as cache:
        put_each(cache, items)
        cache.save(tmp_path / "snapshot")
        assert cache.stats().values.tried == 0

    with Cache.load(tmp_path / "snapshot", compression=compression, node_capacity="128KiB") as cache:
        assert values(cache) == items


def test_values_that_fit_only_when_compressed_move_to_a_small_node():
    items = {f"page:{number}": f"{number}{'<td>' * 15_000}" for number in range(20)}
    with Cache(1, 1, "64MiB") as cache:
        put_each(cache, items)
        cache.add_node("64KiB")
        cache.remove_node(0)

        assert values(cache) == items


def test_advice_expects_a_smaller_cache_to_compress():
    def replay(cache):
        for number in random.Random(1).choices(range(600), k=6000):
            if cache.get_value(f"page:{number}") is None:
                cache.set(f"page:{number}", f"{number}{'<td>' * 1250}")
        return cache.stats()

    with Cache(1, 1, "4MiB") as large, Cache(1, 1, "1MiB") as quarter:
        assert replay(large).values.tried == 0
        assert large.advise().sizes[0].hit_rate == pytest.approx(replay(quarter).hit_rate, abs=0.05)
        assert large.stats().values.tried == 0


def test_deferral_resumes_when_the_cache_has_room_again():
    with open_cache() as cache:
        put_each(cache, pages(210))
        cache.clear()
        cache.sync()

        tried = cache.stats().values.tried
        put_each(cache, pages(80))
        assert cache.stats().values.tried == tried
