"""A result loses to every invalidation that happens while it is computed."""

import threading

import pytest

# Each gets the cache, and invalidates the key "row", whose result has the tag "rows".
INVALIDATIONS = {
    "remove": lambda cache: cache.remove("row"),
    "remove_many": lambda cache: cache.remove_many(["other", "row"]),
    "remove with a version number": lambda cache: cache.remove("row", 7),
    "put and remove with version numbers": lambda cache: (cache.put("row", "new", 7), cache.remove("row")),
    "clear_tag": lambda cache: cache.clear_tag("rows"),
    "clear": lambda cache: cache.clear(),
}


def test_late_result_is_returned_but_not_stored(make_cache, style):
    for name, invalidate in INVALIDATIONS.items():
        cache = make_cache()

        def load(cache=cache, invalidate=invalidate):
            invalidate(cache)
            return "old"

        result = style.run(style.of(cache).get_or_compute("row", style.function(load), ttl=60, tags=["rows"]))
        assert (result, cache.get("row")) == ("old", (None, -1)), name
        assert cache.get_or_compute("row", lambda: "new", ttl=60, tags=["rows"]) == "new", name
        assert cache.get("row")[0] == "new", name


@pytest.mark.parametrize("timestamp", [None, 7])
def test_late_result_loses_to_a_put(cache, style, timestamp):
    def load():
        assert cache.put("row", "new", timestamp)
        return "old"

    style.run(style.of(cache).get_or_compute("row", style.function(load), ttl=60))
    assert cache.get("row")[0] == "new"


def test_late_result_loses_to_a_second_remove_of_a_removed_key(cache, style):
    cache.remove("row", 7)

    def load():
        cache.remove("row", 7)
        return "old"

    style.run(style.of(cache).get_or_compute("row", style.function(load), ttl=60))
    assert cache.get("row") == (None, -1)


def test_late_result_loses_to_a_clear_of_its_namespace_or_an_outer_one(cache, style):
    inner = style.of(cache).namespace("shop").namespace("rows")
    for cleared in (cache.namespace("shop"), cache.namespace("shop").namespace("rows")):

        def load(cleared=cleared):
            cleared.clear()
            return "old"

        assert style.run(inner.get_or_compute("row", style.function(load), ttl=60)) == "old"
        assert style.run(inner.get("row")) == (None, -1)


@pytest.mark.parametrize("method", ["invalidate", "invalidate_all"])
def test_late_result_of_a_memoized_function_is_not_stored(cache, style, method):
    row, has_read, may_return = ["old"], threading.Event(), threading.Event()

    def load(number):
        value = row[0]
        has_read.set()
        assert may_return.wait(20)
        return value

    memoized = style.of(cache).memoize(ttl=60)(style.function(load))
    reader = threading.Thread(target=lambda: style.run(memoized(1)))
    reader.start()
    assert has_read.wait(20)
    row[0] = "new"
    style.run(memoized.invalidate(1) if method == "invalidate" else memoized.invalidate_all())
    may_return.set()
    reader.join()
    assert style.run(memoized(1)) == "new"


def test_late_result_loses_when_the_generation_key_of_a_cleared_tag_is_gone(cache, style):
    def load():
        cache.clear_tag("rows")
        cache.remove("dcc:tag:rows")
        return "old"

    style.run(style.of(cache).get_or_compute("row", style.function(load), ttl=60, tags=["rows"]))
    assert cache.get_or_compute("other", lambda: 1, ttl=60, tags=["rows"]) == 1
    assert cache.get("row") == (None, -1)


def test_running_computation_is_invisible_to_other_calls(cache):
    def load():
        return cache.get("row"), "row" in cache, list(cache), len(cache), cache.ttl("row"), cache.touch("row", 5)

    assert cache.get_or_compute("row", load, ttl=60) == ((None, -1), False, [], 0, -1, False)
    assert "row" in cache


def test_key_whose_computation_failed_can_be_added_and_counted(cache):
    for key in ("added", "counted", "versioned"):
        with pytest.raises(ZeroDivisionError):
            cache.get_or_compute(key, lambda: 1 / 0, ttl=60)
    assert (cache.add("added", 1), cache.incr("counted"), cache.put("versioned", 1, 0)) == (True, 1, True)
