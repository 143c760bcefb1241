"""The generation keys of tags and namespaces expire, outlive their values, and never restore an old generation."""

import math

import pytest

DAY = 86_400


def test_generation_key_of_a_tag_expires_after_its_longest_value(cache, style):
    for number, ttl in enumerate((60, 30 * DAY, 60)):
        style.run(style.of(cache).get_or_compute(f"row {number}", style.function(int), ttl=ttl, tags=["rows"]))
        assert max(cache.ttl(f"row {each}") for each in range(number + 1)) < cache.ttl("dcc:tag:rows") < 90 * DAY
    assert cache.get("row 0")[0] == 0


def test_generation_keys_of_nested_namespaces_outlive_every_kind_of_write(cache, style):
    inner = style.of(cache).namespace("shop").namespace("rows")
    writes = [
        lambda ttl: inner.put("a", 1, ttl=ttl),
        lambda ttl: inner.set("b", 1, ttl),
        lambda ttl: inner.add("c", 1, ttl=ttl),
        lambda ttl: inner.incr("d", ttl=ttl),
        lambda ttl: inner.put_many({"e": 1}, ttl=ttl),
        lambda ttl: inner.touch("a", ttl),
        lambda ttl: inner.get_and_touch("a", ttl),
        lambda ttl: inner.replace("a", 2, ttl=ttl),
        lambda ttl: inner.get_or_compute("f", style.function(int), ttl=ttl),
    ]
    for number, write in enumerate(writes):
        ttl = 3**number * DAY / 10
        style.run(write(ttl))
        markers = [
            cache.ttl("dcc:namespace:shop"),
            cache.ttl(f"{cache.namespace('shop').prefix(only_reads=True)}dcc:namespace:rows"),
        ]
        assert all(remaining is not None and remaining > ttl for remaining in markers), number
    assert style.run(inner.get("b"))[0] == 1


def test_prefix_that_only_reads_is_that_of_later_writes_in_a_new_namespace(cache, style):
    prefix = style.run(style.of(cache).namespace("shop").prefix(only_reads=True))
    cache.namespace("shop").set("price", 7)

    assert cache.get_value(f"{prefix}price") == 7


def test_result_without_a_ttl_keeps_its_namespace_and_its_tag_for_ever(cache):
    cache.namespace("shop").get_or_compute("row", int, ttl=60, tags=["rows"])
    cache.namespace("shop").get_or_compute("constant", int, ttl=math.inf, tags=["rows"])
    assert cache.ttl("dcc:namespace:shop") is None
    assert cache.ttl("dcc:tag:rows") is None


def test_generation_keys_outlive_the_default_ttl(make_cache):
    cache = make_cache(default_ttl=10 * DAY)
    cache.namespace("shop").get_or_compute("row", int, tags=["rows"], ttl=None)
    assert 10 * DAY < cache.ttl("dcc:tag:rows") < 30 * DAY
    assert 10 * DAY < cache.ttl("dcc:namespace:shop") < 30 * DAY


def test_generation_keys_of_unused_tags_and_namespaces_expire(cache, style):
    style.run(style.of(cache).clear_tag("rows"))
    style.run(style.of(cache).namespace("shop").clear())
    assert [0 < cache.ttl(key) <= 3600 for key in ("dcc:tag:rows", "dcc:namespace:shop")] == [True, True]


@pytest.mark.parametrize(("method", "keys"), [("get_or_compute", "row"), ("get_or_compute_many", ["row"])])
def test_namespace_names_the_method_when_ttl_is_missing(cache, style, method, keys):
    with pytest.raises(TypeError, match=rf"^{method}\(\) requires ttl; nothing was done"):
        style.run(getattr(style.of(cache).namespace("shop"), method)(keys, style.function(dict)))


def test_reading_a_namespace_creates_no_generation_key(cache, style):
    inner = style.of(cache).namespace("shop").namespace("rows")
    assert (style.run(inner.get("row")), style.run(inner.get_many(["row"]))) == ((None, -1), {})
    assert cache.clear(cache.now()) == 0, "unlike iteration, this counts generation keys"


def test_values_stay_invalid_when_their_generation_keys_are_created_again(cache):
    shop = cache.namespace("shop")
    for number in range(5):
        shop.put(f"row {number}", "old")
        cache.get_or_compute(f"row {number}", lambda: "old", tags=["rows"], ttl=60)
        assert [key for key in map("row {}".format, range(5)) if shop.get(key)[1] >= 0] == [f"row {number}"]
        assert [key for key in map("row {}".format, range(5)) if cache.get(key)[1] >= 0] == [f"row {number}"]
        assert cache.remove_many(["dcc:tag:rows", "dcc:namespace:shop"]) == 2


def test_long_tags_are_cached_and_distinguished(cache, style):
    view = style.of(cache)
    tags = [stem + end for stem in ("x" * 254, "x" * 255, "é" * 200, "x" * 100_000) for end in "ab"]
    for number, tag in enumerate(tags):
        style.run(view.get_or_compute(str(number), style.function(int), ttl=60, tags=[tag]))
    for number, tag in enumerate(tags):
        assert cache.get(str(number))[0] == 0
        style.run(view.clear_tag(tag))
        assert cache.get(str(number)) == (None, -1)


def test_invalidate_all_hides_a_result_that_was_put_under_its_key(cache, style):
    memoized = style.of(cache).memoize(ttl=60)(style.function(lambda number: "computed"))
    cache.put(memoized.key_for(1), "put", ttl=60)
    assert style.run(memoized(1)) == "put"
    style.run(memoized.invalidate_all())
    assert style.run(memoized(1)) == "computed"
    cache.put(memoized.key_for(2), "put later", ttl=60)
    assert style.run(memoized(2)) == "put later"


@pytest.mark.parametrize("cached", ["short", ["long"] * 2000], ids=["short", "long"])
def test_invalidate_all_hides_a_tagged_result_that_lacks_its_functions_tag(cache, style, cached):
    memoized = style.of(cache).memoize(ttl=60, tags=["rows"])(style.function(lambda number: "computed"))
    # As release 939ab09 stores it. Repeated reads make it a hot value.
    key = memoized.key_for(1)
    cache.get_or_compute(key, lambda: cached, ttl=60, tags=["rows"])
    for _ in range(50):
        assert style.run(memoized(1)) == cache.get_value(key) == cached
    style.run(memoized.invalidate_all())
    assert style.run(memoized(1)) == "computed"


def test_invalidate_all_spares_other_functions_and_namespaces(cache):
    calls = []

    def load(number):
        calls.append(number)

    functions = [cache.memoize(load), cache.namespace("shop").memoize(load), cache.memoize(version=2)(load)]
    for invalidated in range(3):
        for number, function in enumerate(functions):
            function(number)
        calls.clear()
        assert functions[invalidated].invalidate_all() == 1
        for number, function in enumerate(functions):
            function(number)
        assert calls == [invalidated]


def test_clear_tags_invalidates_the_results_of_those_tags(cache, style):
    tags = ["first", "second", "x" * 300, "kept"]
    for tag in tags:
        cache.get_or_compute(tag, lambda: 1, ttl=60, tags=[tag])
    view = style.of(cache).namespace("any")
    for wrong in ("kept", ["kept", 7]):
        with pytest.raises(TypeError, match="must be a"):
            style.run(view.clear_tags(wrong))
    style.run(view.clear_tags([]))
    style.run(view.clear_tags(iter([*tags[:3], "first", "unused"])))
    assert list(cache.get_many(tags)) == ["kept"]

    def clear_meanwhile():
        cache.clear_tags(["first"])

    cache.get_or_compute("late", clear_meanwhile, ttl=60, tags=["first"])
    assert "late" not in cache


def test_tag_that_is_not_a_str_is_refused(cache):
    with pytest.raises(TypeError, match="tag must be a str"):
        cache.clear_tag(7)


@pytest.mark.parametrize("version", [None, 7], ids=["clock", "version number"])
@pytest.mark.parametrize("cleared", ["inner", "outer", None])
def test_compare_and_put_fails_only_after_its_namespace_was_cleared(cache, style, cleared, version):
    outer = style.of(cache).namespace("shop")
    inner = outer.namespace("users")
    style.run(inner.put("roles", "old", version))
    _, seen = style.run(inner.get("roles"))
    if cleared:
        style.run((inner if cleared == "inner" else outer).clear())

    assert style.run(inner.compare_and_put("roles", "new", seen)) is (not cleared)
    assert style.run(inner.get_value("roles")) == (None if cleared else "new")
