"""Iteration and counts show the user's entries, and not the records of tags, namespaces and locks."""


def test_iteration_and_counts_leave_out_the_records_of_the_library(cache):
    cache.set("price:1", 3, tags=["prices"])
    cache.set("price:2", 4)
    cache.clear_tag("unused")
    cache.namespace("users").namespace("admins").clear()

    with cache.lock("import", ttl=600):
        assert sorted(cache) == ["price:1", "price:2"]
        assert dict(cache.mapping()) == {"price:1": 3, "price:2": 4}
        assert len(cache) == cache.gauges().keys == 2
        assert list(cache.namespace("users")) == []


def test_a_memoized_function_adds_only_its_results(cache):
    absolute = cache.memoize(ttl=600, tags=["numbers"])(abs)
    absolute.invalidate_all()
    cache.get_or_compute("outer", lambda: absolute(-1), ttl=600)

    assert set(cache) == {"outer", absolute.key_for(-1)}
    assert len(cache) == 2


def test_deleting_every_listed_key_leaves_a_held_lock(cache):
    cache.set("price", 3)

    with cache.lock("import", ttl=600):
        assert cache.remove_many(list(cache)) == 1
        assert not cache.lock("import", ttl=600).acquire(blocking=False)


def test_clears_reach_a_key_that_looks_like_a_record_of_the_library(cache, style):
    name = "a:dcc:namespace:b"
    length = cache.memoize(ttl=600)(len)
    length.prime(0, f"some text and {name}")
    users = cache.namespace("users")
    users.set(name, "old")

    length.cache_clear()
    style.run(style.of(cache).namespace("users").clear(cache.now()))

    assert length(f"some text and {name}") == 31
    assert users.get_value(name) is None
