"""`get_or_compute_many`, and TTLs that depend on the result."""

import threading
from datetime import timedelta

import pytest

from support.helpers import wait_until


def upper(keys):
    return {key: key.upper() for key in keys}


def compute_many(style, cache, keys, factory, **options):
    return style.run(style.of(cache).get_or_compute_many(keys, style.function(factory), **options))


def test_factory_gets_each_missing_key_once_and_may_leave_keys_out(cache, style):
    cache.put("hit", None)
    asked = []

    def load(keys):
        asked.append(keys)
        return {"b": "B", "a": None, "unasked": 1}

    keys = ["a", "absent", "hit", "b", "a"]
    for _ in range(2):
        result = compute_many(style, cache, iter(keys), load, ttl=60)
        assert list(result.items()) == [("a", None), ("hit", None), ("b", "B")]
    assert compute_many(style, cache, [], load, ttl=60) == {}
    assert compute_many(style, cache, ["b"], load, ttl=60) == {"b": "B"}
    assert asked == [["a", "absent", "b"], ["absent"]]
    assert sorted(cache) == ["a", "b", "hit"]
    assert 0 < cache.ttl("b") <= 60


def test_overlapping_batches_compute_each_key_once(cache, style, run_threads):
    asked = []

    def load(keys):
        asked.extend(keys)
        return upper(keys)

    batches = [[f"k{(start + step * offset) % 12}" for offset in range(8)] for start in (0, 4, 8) for step in (1, -1)]
    results = run_threads(6, lambda number: compute_many(style, cache, batches[number], load, ttl=60))
    assert results == [upper(batch) for batch in batches]
    assert sorted(asked) == sorted({key for batch in batches for key in batch})


def test_single_call_computes_a_key_that_the_batch_it_waited_for_left_out(cache):
    results = []
    single = threading.Thread(target=lambda: results.append(cache.get_or_compute("a", lambda: "own", ttl=60)))

    def load(keys):
        single.start()
        wait_until(lambda: cache.stats().compute_waits == 1)
        return {}

    assert cache.get_or_compute_many(["a"], load, ttl=60) == {}
    single.join()
    assert results == ["own"]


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


def test_failed_batch_stores_nothing_and_releases_its_keys(cache, style):
    with pytest.raises(ZeroDivisionError):
        compute_many(style, cache, ["a", "b"], lambda keys: 1 / 0, ttl=60)
    with pytest.raises(TypeError, match="must return a mapping"):
        compute_many(style, cache, ["a", "b"], list, ttl=60)
    with pytest.raises(TypeError, match="iterable of str"):
        compute_many(style, cache, "ab", upper, ttl=60)
    with pytest.raises(TypeError):
        compute_many(style, cache, ["a", 1], upper, ttl=60)
    assert list(cache) == []
    assert compute_many(style, cache, ["a", "b"], upper, timeout=2, ttl=60) == {"a": "A", "b": "B"}


def test_value_that_cannot_be_stored_does_not_affect_the_rest_of_its_batch(cache, style):
    lock = threading.Lock()
    assert compute_many(style, cache, ["a", "b"], lambda keys: {"a": lock, "b": 1}, ttl=60) == {"a": lock, "b": 1}
    assert list(cache) == ["b"]


def test_batch_in_a_namespace_uses_its_keys_and_is_cleared_with_it(cache, style):
    shop = style.of(cache).namespace("shop")
    assert style.run(shop.get_or_compute_many(["a", "b"], style.function(upper), ttl=60)) == {"a": "A", "b": "B"}
    assert (style.run(shop.get("a"))[0], cache.get("a")) == ("A", (None, -1))
    style.run(shop.clear())
    assert style.run(shop.get_or_compute_many(["a"], style.function(lambda keys: {}), ttl=60)) == {}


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
    for ttl, error in ((float("nan"), ValueError), ("60", TypeError)):
        with pytest.raises(error, match="ttl"):
            style.run(view.get_or_compute("row", style.function(int), ttl=lambda _, ttl=ttl: ttl, timeout=2))
    assert list(cache) == []
