"""An invalidation that fails is delivered when the servers are back."""

import pytest

from distributed_consistent_cache import CacheError
from support.connecting import wait_until_live
from support.helpers import wait_until


def settle(writer, reader):
    wait_until(lambda: writer.stats().journal["pending"] == 0)
    wait_until_live(writer)
    # A fleet's servers return one by one. A retry that only the first has taken reaches the others as a hint.
    wait_until(lambda: writer.sync().converged)
    wait_until_live(reader)


def test_every_kind_of_failed_invalidation_is_retried(site, style):
    cache, reader = site.connect(), site.connect(near=None)
    view, source = style.of(cache), {"row": "old"}

    @style.function
    def one(number):
        return source["row"]

    @style.function
    def every(number):
        return source["row"]

    def read(client):
        plain = ["remove", "remove_many", "put", "put_many", "pop", "versioned", "kept"]
        values = {key: client.get_value(key, "new") for key in [*plain, "clear_tag"]}
        for name in ("removed from", "put into", "cleared", "unknown to the writer"):
            values[name] = client.namespace(name).get_value("row", "new")
        values["nested"] = client.namespace("outer").namespace("cleared").get_value("row", "new")
        return values | {
            function.__name__: style.run(style.of(client).memoize(function, ignore=["source"])(1))
            for function in (one, every)
        }

    reader.put_many(dict.fromkeys(["remove", "remove_many", "put", "put_many", "pop", "kept"], "old"))
    reader.put("versioned", "old", 7)
    reader.get_or_compute("clear_tag", lambda: "old", tags=["rows"], ttl=60)
    for name in ("removed from", "put into", "cleared"):
        cache.namespace(name).put("row", "old")
    cache.namespace("outer").namespace("cleared").put("row", "old")
    reader.namespace("unknown to the writer").put("row", "old")
    assert set(read(reader).values()) == {"old"}

    source["row"] = "new"
    with site.unreachable():
        for invalidate in (
            lambda: view.remove("remove"),
            lambda: view.remove_many(["remove_many"]),
            lambda: view.put("put", "new"),
            lambda: view.put_many({"put_many": "new"}),
            lambda: view.pop("pop"),
            lambda: view.remove("versioned"),
            lambda: view.clear_tag("rows"),
            lambda: view.namespace("removed from").remove("row"),
            lambda: view.namespace("put into").put("row", "new"),
            lambda: view.namespace("cleared").clear(),
            lambda: view.namespace("outer").namespace("cleared").clear(),
            lambda: view.namespace("unknown to the writer").remove("row"),
            lambda: view.memoize(one, ignore=["source"]).invalidate(1),
            lambda: view.memoize(every, ignore=["source"]).invalidate_all(),
        ):
            with pytest.raises(CacheError):
                style.run(invalidate())
        assert cache.stats().journal["pending"] >= 13
    settle(cache, reader)
    assert [key for key, value in read(reader).items() if value == "old"] == ["kept"]
    assert cache.stats().journal["retries"] >= 13
    assert reader.put("versioned", "next", 8)


def test_retried_invalidate_of_a_memoized_closure_removes_the_result_of_another_worker(site):
    def load_with(client, source):
        return client.memoize(ttl=600)(lambda: source["row"])

    cache, reader = site.connect(), site.connect(near=None)
    source = {"row": "old"}
    load = load_with(reader, source)
    load()
    source["row"] = "new"
    assert load() == "old"

    with site.unreachable(), pytest.raises(CacheError):
        load_with(cache, {"row": "another"}).invalidate()
    settle(cache, reader)
    assert load() == "new"


def test_failed_clear_is_retried(site, style):
    cache, reader = site.connect(), site.connect(near=None)
    cache.put("row", "old")
    with site.unreachable(), pytest.raises(CacheError):
        style.run(style.of(cache).clear())
    assert cache.get("row") == (None, -1)
    wait_until(lambda: cache.stats().journal["clears"] == 1)
    settle(cache, reader)
    wait_until(lambda: reader.get("row") == (None, -1))


def test_refused_put_is_written_again_and_its_retry_spares_a_later_write(site):
    cache, other = site.connect(), site.connect(near=None)
    cache.put_many({"row": "old", "written again": "old"}, 1)
    assert cache.get("row") == ("old", 1)
    site.ask("CONFIG", "SET", "min-replicas-to-write", 1)
    for key in ("row", "written again"):
        with pytest.raises(CacheError):
            cache.put(key, "new", 2)
    assert cache.get("row") == ("new", 2)
    site.ask("CONFIG", "SET", "min-replicas-to-write", 0)
    assert other.put("written again", "newest", 3)
    settle(cache, other)
    assert other.get_many(["row", "written again"]) == {"row": ("new", 2), "written again": ("newest", 3)}


def test_failed_conditional_write_invalidates_nothing(site):
    cache = site.connect(near=None)
    cache.put("row", "kept")
    with site.unreachable():
        with pytest.raises(CacheError):
            cache.add("row", "other")
        # It reads first, and that is a miss.
        assert cache.touch("row", 600) is False
        assert cache.get_or_compute("row", lambda: "computed", ttl=60) == "computed"
        assert cache.stats().journal["pending"] == 0
    wait_until(lambda: cache.get("row")[0] == "kept")


def test_overflow_of_failed_invalidations_drops_results_and_keeps_stored_values(site, caplog):
    cache, reader = site.connect(), site.connect(near=None)
    keys = [f"{number:01000}" for number in range(9000)]
    cache.put("session", "kept")
    for key in (keys[0], keys[-1]):
        cache.get_or_compute(key, lambda: "old", ttl=600)
    with site.unreachable():
        for start in range(0, len(keys), 100):
            with pytest.raises(CacheError):
                cache.remove_many(keys[start : start + 100])
            assert cache.stats().journal["bytes"] <= 8 << 20
        assert cache.stats().journal["overflows"] > 0
    settle(cache, reader)
    wait_until(lambda: reader.get_many([keys[0], keys[-1]]) == {} and reader.get_value("session") == "kept")
    assert cache.stats().journal["clears"] == 0
    wait_until(lambda: cache.stats().epochs["journal_overflow"] > 0 and "new epoch (journal_overflow)" in caplog.text)
