"""`peek`, `prime`, `cache_clear` and `bypass`."""

import itertools
import threading

import pytest
import sqlalchemy as sa

from distributed_consistent_cache import Cache
from distributed_consistent_cache._compute.dependencies import disable_inheritance
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions

from .callers import GUARD_SECONDS, start


def counter(cache, **options):
    """Return a memoized function whose result is the number of its run."""
    runs = itertools.count(1)
    return cache.memoize(ttl=60, ignore=["runs"], **options)(lambda: next(runs))


@pytest.mark.parametrize("is_in_namespace", [False, True])
def test_method_is_primed_peeked_and_cleared(connect, style, is_in_namespace):
    cache = connect()
    scope = cache.namespace("shop") if is_in_namespace else cache

    class Shop:
        @scope.memoize(ttl=60, tags=lambda _, value: [value])
        @style.function
        def price(self, value):
            return "computed"

    price = Shop().price
    for invalidate in (price.cache_clear, lambda: cache.clear_tag("tea")):
        assert style.run(price.prime(None, value="tea"))
        assert style.run(price.peek("tea")) is style.run(price("tea")) is None
        (key,) = (key for key in cache if key.startswith(price.key_for("tea").partition("(")[0]))
        assert 0 < cache.ttl(key) <= 60
        assert price.cache_info() == (1, 0)

        invalidate()
        with pytest.raises(KeyError):
            style.run(price.peek("tea"))


def test_peek_does_not_wait_for_a_running_fill_and_prime_wins_over_it(connect):
    has_begun = threading.Event()
    may_end = threading.Event()

    def load():
        has_begun.set()
        return may_end.wait(GUARD_SECONDS)

    first, second = (connect().memoize(ttl=60)(load) for _ in range(2))
    result = start(first)
    assert has_begun.wait(GUARD_SECONDS)
    with pytest.raises(KeyError):
        second.peek()

    assert second.prime("primed")
    may_end.set()
    result()
    assert second.peek() == "primed"


@pytest.mark.parametrize("peeks", [False, True])
def test_prime_invalidates_outer_results(connect, peeks):
    cache = connect()
    inner = counter(cache)
    for value in ("first", "second"):
        inner.prime(value)
        assert cache.get_or_compute("outer", inner.peek if peeks else inner, ttl=60) == value


@pytest.mark.parametrize("writes", [False, True])
def test_prime_only_invalidates_in_a_transaction_that_has_written(connect, writes):
    cache = connect()
    engine = sa.create_engine("sqlite://")
    track_transactions(cache, engine)
    load = counter(cache)
    load()

    with engine.connect() as connection:
        connection.execute(sa.text("CREATE TABLE rows (id int)" if writes else "SELECT 1"))
        assert load.prime("primed") is not writes
    engine.dispose()
    assert load() == (2 if writes else "primed")


def test_bypass_neither_reads_nor_stores_results(connect, style):
    cache = connect()
    runs = itertools.count(1)
    load = cache.memoize(ttl=60)(style.function(lambda: next(runs)))
    assert {style.run(load()) for _ in range(20)} == {1}

    async def call(function, *args, **kwargs):
        with cache.bypass():
            result = function(*args, **kwargs)
            return await result if style.is_async else result

    assert style.run(call(load)) == 2
    for scope in (style.of(cache), style.of(cache).namespace("shop")):
        style.run(scope.set("key", "stored"))
        assert style.run(call(scope.get_or_compute, "key", lambda: "new", ttl=60)) == "new"
        assert style.run(call(scope.get_or_compute_many, ["key"], dict.fromkeys, ttl=60)) == {"key": None}
        assert style.run(call(scope.get_value, "key")) == "stored"
    assert style.run(load()) == 1


def test_bypass_invalidates_and_spares_other_threads_and_caches(connect):
    cache = connect()
    load = counter(cache)
    other = counter(Cache(nodes=1))
    with cache.bypass():
        for invalidate in (load.invalidate, load.refresh, load.cache_clear, lambda: load.prime(0)):
            assert start(load)() == start(load)()
            invalidate()
            assert load.key_for() not in cache
        assert other() == other()


def test_bypass_works_on_a_cache_without_inheritance():
    cache = Cache(nodes=1)
    disable_inheritance(cache)
    load = counter(cache)
    load()
    with cache.bypass():
        assert load() == 2


def test_result_that_has_used_a_bypass_is_not_stored():
    cache = Cache(nodes=1)

    def outer():
        with cache.bypass():
            return counter(cache)()

    assert cache.get_or_compute("outer", outer, ttl=60) == 1
    assert "outer" not in cache


@pytest.mark.parametrize("is_on_server", [False, True])
@pytest.mark.parametrize(
    ("query", "options", "runs"),
    [("", {"bypass": True}, 2), ("?bypass=1", {}, 2), ("?bypass=off", {"bypass": "true"}, 1)],
)
def test_from_url_bypasses_a_whole_cache(start_server, is_on_server, query, options, runs):
    url = start_server().url if is_on_server else "memory://"
    with Cache.from_url(url + query, timeout=GUARD_SECONDS, signing_key="a key for these tests", **options) as cache:
        load = counter(cache)
        assert (load(), start(load)()) == (1, runs)
        assert cache.incr("visits") == cache.get_value("visits")
