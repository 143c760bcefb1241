"""`set` with tags stores a value that `clear_tag` invalidates."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import SerializationError


@pytest.mark.parametrize("is_in_namespace", [False, True])
def test_value_has_only_the_tags_of_its_last_set(cache, style, is_in_namespace):
    place = style.of(cache).namespace("shop") if is_in_namespace else style.of(cache)
    assert style.run(place.set("key", 1, tags=["old"]))
    assert style.run(place.set("key", 2, 600, tags=["a", "b"]))

    cache.clear_tag("old")
    assert style.run(place.get_value("key")) == 2
    assert 0 < style.run(place.ttl("key")) <= 601
    cache.clear_tag("b")
    assert style.run(place.get_value("key")) is None


def test_invalid_call_keeps_the_old_value(cache):
    cache.set("key", "old")
    with pytest.raises(SerializationError):
        cache.set("key", threading.Lock(), tags=["a"])
    with pytest.raises(TypeError, match="tags"):
        cache.set("key", "new", tags="a")
    with pytest.raises(ValueError, match="ttl"):
        cache.set("key", "new", -1, tags=["a"])
    assert cache.get_value("key") == "old"


def test_set_wins_over_a_running_computation_and_ignores_bypass(cache):
    def compute():
        with cache.bypass():
            assert cache.set("key", "new", tags=["a"])
        return "old"

    cache.get_or_compute("key", compute, ttl=600)
    assert cache.get_value("key") == "new"


def test_guarded_set_loses_to_a_delete_since_its_miss(make_cache):
    cache = make_cache(guard_sets=True)
    assert cache.get_value("key") is None
    with ThreadPoolExecutor(1) as pool:
        pool.submit(cache.delete, "key").result()

    assert not cache.set("key", "old", tags=["a"])
    assert cache.set("key", "new", tags=["a"])


@pytest.mark.parametrize("is_in_namespace", [False, True])
@pytest.mark.parametrize("is_cleared", [False, True])
@pytest.mark.parametrize("is_put", [True, False])
def test_swap_of_a_tagged_value_fails_only_after_its_tag_was_cleared(cache, style, is_put, is_cleared, is_in_namespace):
    place = style.of(cache).namespace("shop") if is_in_namespace else style.of(cache)
    style.run(place.set("roles", "old", tags=["user", "other"]))
    _, seen = style.run(place.get("roles"))
    cache.clear_tag("user" if is_cleared else "unrelated")

    swap = place.compare_and_put("roles", "new", seen) if is_put else place.compare_and_remove("roles", seen)
    assert style.run(swap) is not is_cleared
    assert style.run(place.get_value("roles")) == ("new" if is_put and not is_cleared else None)


@pytest.mark.parametrize("is_in_namespace", [False, True])
def test_generation_keys_outlive_the_value(cache, style, is_in_namespace):
    place = style.of(cache).namespace("shop") if is_in_namespace else style.of(cache)
    for ttl in 60, 86_400:
        assert style.run(place.set("key", 1, ttl, tags=["a", "b"]))

    names = ["dcc:tag:a", "dcc:tag:b", *["dcc:namespace:shop"] * is_in_namespace]
    assert min(map(cache.ttl, names)) > 86_400


def test_set_invalidates_the_results_that_have_used_its_key(cache):
    def outer():
        return cache.get_or_compute("outer", lambda: cache.get_or_compute("key", lambda: "old", ttl=600), ttl=600)

    assert outer() == "old"
    assert cache.set("key", "new", 600, tags=["a"])
    assert outer() == "new"


def test_set_replaces_a_value_with_a_version_number(cache):
    cache.put("key", "old", 7)
    assert cache.set("key", "new", tags=["a"])
    assert cache.get_value("key") == "new"


def test_incr_refuses_a_value_with_tags_until_they_are_cleared(cache):
    cache.set("likes", 10, tags=["post"])
    with pytest.raises(TypeError, match="has tags"):
        cache.incr("likes")
    assert cache.get_value("likes") == 10

    cache.clear_tag("post")
    assert cache.incr("likes") == 1
