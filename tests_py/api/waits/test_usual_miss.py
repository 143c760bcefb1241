"""A miss that meets no other caller takes only the native steps, and gives the right result when one interferes."""

import contextvars
import gc
import sys
import threading
import weakref

import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache._compute.waiting import Waiting
from distributed_consistent_cache._core import _CacheInfo
from distributed_consistent_cache._drivers.queues import singleflight_of
from support.helpers import functions_called

from .callers import start, unexpected, wait_for_waiters


class WhenPickled:
    """Makes a call whenever it is serialized, and is read back as "value"."""

    def __init__(self, call):
        self.call = call

    def __reduce__(self):
        self.call()
        return str, ("value",)


@pytest.mark.parametrize("way", ["get_or_compute", "memoize"])
def test_blocking_miss_runs_few_python_functions(connect, way):
    cache = connect()
    if _CacheInfo.is_fleet(cache) and way == "memoize":
        pytest.skip("in a fleet, Python code extends the function's marker")
    memoized = cache.memoize(ttl=60)(lambda key: key)
    call = memoized if way == "memoize" else lambda key: cache.get_or_compute(key, lambda: key, ttl=60)
    # The least of several, since the near cache may be without the marker for a while.
    least = min(len(functions_called(lambda key=key: call(str(key)))) for key in range(50))
    assert least <= (60 if _CacheInfo.is_on_servers(cache) else 16)
    assert (call("7"), cache.stats().computed) == ("7", 50)
    assert memoized.cache_info() == ((1, 50) if way == "memoize" else (0, 0))
    assert not singleflight_of(cache).queues


def test_miss_with_options_does_not_queue(connect, style, monkeypatch):
    cache = connect()
    monkeypatch.setattr(Waiting, "__init__", unexpected)
    users = style.of(cache).namespace("users")
    options = {"ttl": 100, "jitter": 0.5, "stale": 10, "negative_ttl": 30, "tags": ["people"]}
    for key, value in (("ada", 1), ("nobody", None)):
        assert style.run(users.get_or_compute(key, lambda value=value: value, **options)) == value
    stored = cache.namespace("users")
    assert 30 < stored.ttl("ada") <= 110
    assert 0 < stored.ttl("nobody") <= 30
    cache.clear_tag("people")
    assert not stored.get_many(["ada", "nobody"])


def test_generation_keys_outlive_a_value_with_a_long_ttl(connect, style):
    cache, year = connect(), 365 * 86_400
    memoized = cache.memoize(ttl=year, tags=["long"])(style.function(lambda: 1))
    cache.clear_tag("long")
    assert style.run(memoized()) == 1
    assert connect().ttl("dcc:tag:long") > year


def test_caller_that_arrives_during_serialization_gets_the_value(connect, style):
    cache, followers = connect(), []

    def follow():
        if not followers:
            followers.append(start(cache.get_or_compute, "key", unexpected, ttl=60))
            wait_for_waiters([cache], 1)

    value = WhenPickled(follow)
    assert style.run(style.of(cache).get_or_compute("key", lambda: value, ttl=60)) is value
    assert followers[0]() == "value"
    assert not singleflight_of(cache).queues


def test_result_depends_on_a_result_that_its_serialization_uses(connect):
    cache = connect()
    inner = cache.memoize(ttl=60)(lambda: 1)
    cache.get_or_compute("outer", lambda: WhenPickled(inner), ttl=60)
    assert cache.get("outer")[0] == "value"
    inner.invalidate()
    assert "outer" not in cache


def test_interrupt_during_serialization_stores_nothing_and_frees_the_key(connect):
    def interrupt():
        raise KeyboardInterrupt

    cache = connect()
    with pytest.raises(KeyboardInterrupt):
        cache.get_or_compute("key", lambda: WhenPickled(interrupt), ttl=60)
    assert not singleflight_of(cache).queues
    assert start(connect().get_or_compute, "key", lambda: "next", ttl=60)() == "next"


def test_value_that_is_put_during_the_factory_is_returned(connect, style):
    cache = connect()

    def factory():
        cache.put("key", "newer")
        return "older"

    assert style.run(style.of(cache).get_or_compute("key", factory, ttl=60)) == "newer"
    assert cache.stats().fills_lost == 1


def test_awaitable_that_can_be_pickled_is_refused():
    with Cache(nodes=1) as cache:
        with pytest.raises(TypeError, match="awaitable"):
            cache.get_or_compute("key", Awaitable, ttl=60)
        assert "key" not in cache


class Awaitable:
    def __await__(self):
        yield


def test_context_that_outlives_the_factory_is_not_part_of_it_and_does_not_keep_the_cache():
    cache, contexts = Cache(nodes=1), []
    cache.get_or_compute("key", lambda: contexts.append(contextvars.copy_context()), ttl=60)
    contexts[0].run(cache.add_tags, "late")
    assert contexts[0].run(cache.get_or_compute, "other", lambda: 2, ttl=60) == 2
    cache.clear_tag("late")
    cache.remove("other")
    assert "key" in cache
    reference = weakref.ref(cache)
    del cache
    gc.collect()
    assert reference() is None


def test_threads_that_race_through_many_keys_compute_each_once():
    cache, computed, barrier = Cache(nodes=1), [], threading.Barrier(4)
    square = cache.memoize(ttl=3600)(lambda number: computed.append(number) or number * number)

    def walk():
        barrier.wait()
        return [square(number) for number in range(1000)]

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        results = [result() for result in [start(walk) for _ in range(4)]]
    finally:
        sys.setswitchinterval(interval)
    assert results == [[number * number for number in range(1000)]] * 4
    assert sorted(computed) == list(range(1000))
    assert not singleflight_of(cache).queues
