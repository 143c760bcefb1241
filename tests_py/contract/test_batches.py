"""`get_or_compute_many`, and TTLs that depend on the result."""

from datetime import timedelta

import pytest


def upper(keys):
    return {key: key.upper() for key in keys}


def compute_many(style, cache, keys, factory, **options):
    return style.run(style.of(cache).get_or_compute_many(keys, style.function(factory), **options))


def test_overlapping_batches_compute_each_key_once(cache, style, run_threads):
    asked = []

    def load(keys):
        asked.extend(keys)
        return upper(keys)

    batches = [[f"k{(start + step * offset) % 12}" for offset in range(8)] for start in (0, 4, 8) for step in (1, -1)]
    results = run_threads(6, lambda number: compute_many(style, cache, batches[number], load, ttl=60))
    assert results == [upper(batch) for batch in batches]
    assert sorted(asked) == sorted({key for batch in batches for key in batch})


def test_only_the_keys_that_were_invalidated_meanwhile_are_not_stored(cache, style):
    def load(keys):
        cache.remove("removed")
        cache.put("put", "newer")
        cache.clear_tag("tag of tagged")
        return upper(keys)

    keys = ["kept", "removed", "put", "tagged"]
    result = compute_many(style, cache, keys, load, ttl=60, tags=lambda key: [f"tag of {key}"])
    assert result == upper(keys) | {"put": "newer"}
    assert {key: value for key, (value, _) in cache.get_many(keys).items()} == {"kept": "KEPT", "put": "newer"}


def test_ttl_function_decides_for_each_result(make_cache, style):
    cache = make_cache(default_ttl=1000)
    ttls = {"zero": 0, "no time": timedelta(0), "seconds": 50, "delta": timedelta(seconds=500), "default": None}
    assert compute_many(style, cache, ttls, lambda keys: ttls, ttl=lambda value: value) == ttls
    assert {key: round(cache.ttl(key) / 50) for key in cache} == {"seconds": 1, "delta": 10, "default": 20}


def test_result_with_ttl_zero_is_computed_by_every_call(cache, style):
    results = iter([[], [], [1], [2]])
    memoized = style.of(cache).memoize(ttl=lambda rows: 60 if rows else 0)(style.function(lambda: next(results)))
    assert [style.run(memoized()) for _ in range(4)] == [[], [], [1], [1]]


def test_refreshed_result_with_ttl_zero_removes_the_old_one(cache, style):
    results = iter([[1], [], [2]])
    memoized = style.of(cache).memoize(ttl=lambda rows: 60 if rows else 0)(style.function(lambda: next(results)))
    assert [style.run(call()) for call in (memoized, memoized.refresh, memoized)] == [[1], [], [2]]


def test_invalid_ttl_of_a_result_raises_and_stores_nothing(cache, style):
    view = style.of(cache)
    for ttl, error in ((-1, ValueError), (float("nan"), ValueError), ("60", TypeError)):
        with pytest.raises(error, match="ttl"):
            style.run(view.get_or_compute("row", style.function(int), ttl=lambda _, ttl=ttl: ttl, timeout=2))
    assert list(cache) == []
