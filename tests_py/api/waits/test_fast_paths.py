"""A fast path agrees with the general path: in results, errors, counters, and how often it runs user code."""

import contextlib
import enum
import json
import os
import threading
import uuid
from types import SimpleNamespace

import pytest

from distributed_consistent_cache import AsyncCache, Cache
from support import servers
from support.connecting import open_cache
from support.samples.lazy import RUNS, Lazy, counted, fail


@pytest.fixture(autouse=True)
def _reset_runs():
    RUNS.clear()


@pytest.fixture(params=["process", "server", "fleet"])
def new_cache(request):
    """Returns an empty cache each time."""

    def new(**options):
        if request.param == "process":
            return stack.enter_context(Cache(nodes=1, node_capacity="1MiB", **options))

        urls = [server.url for server in servers.three()[: 3 if request.param == "fleet" else 1]]
        return stack.enter_context(open_cache(urls, prefix=f"{uuid.uuid4().hex}:", **options))

    with contextlib.ExitStack() as stack:
        yield new


def inner_result(cache):
    return cache.get_or_compute("inner", int, ttl=600)


def lazy_after(_result):
    return Lazy()


FACTORIES = {
    "value": lambda *_: Lazy(),
    "None": lambda *_: None,
    "factory raises": lambda *_: fail(OSError("refused")),
    "query raises": lambda *_: Lazy(lambda: fail(OSError(f"query {RUNS['pickle']} failed"))),
    "query raises ValueError": lambda *_: Lazy(lambda: fail(ValueError())),
    "query uses a result": lambda cache, _: Lazy(lambda: inner_result(cache)),
    "query adds a tag": lambda cache, _: Lazy(lambda: cache.add_tags("tag")),
    "query deletes the key": lambda cache, key: Lazy(lambda: cache.delete(key)),
    "unpicklable": lambda *_: [Lazy(), threading.Lock()],
    "large": lambda *_: Lazy(lambda: os.urandom(1_200_000)),
    "factory uses a result": lambda cache, _: lazy_after(inner_result(cache)),
    "factory deletes the key": lambda cache, key: lazy_after(cache.delete(key)),
    "factory sets the key": lambda cache, key: lazy_after(cache.set(key, "newer")),
    "factory clears the cache": lambda cache, _: lazy_after(cache.clear()),
}


def observe_miss(cache, style, method, factory, options):
    RUNS.clear()

    def compute():
        RUNS["factory"] += 1
        return factory(cache, key)

    memoized = cache.memoize(key=lambda: "key", **options)(style.function(compute))
    key = "key"
    key = memoized.key_for() if method == "memoize" else key
    try:
        call = memoized() if method == "memoize" else style.of(cache).get_or_compute(key, compute, **options)
        outcome = type(style.run(call))
    except OSError as error:
        outcome = repr(error)

    stats = cache.stats()
    seen = {"outcome": outcome, "runs": dict(RUNS), "computed": stats.computed, "lost": stats.fills_lost}
    seen["is stored"] = key in cache

    cache.delete("inner")
    cache.clear_tag("tag")
    seen["survives invalidations"] = key in cache
    return seen


@pytest.mark.parametrize("method", ["get_or_compute", "memoize"])
@pytest.mark.parametrize("case", FACTORIES)
def test_miss_is_the_same_on_every_path(new_cache, style, method, case):
    # A TTL function always takes the general path. With a long TTL, the fast path leaves the tag's marker to it.
    general = observe_miss(new_cache(), style, method, FACTORIES[case], {"ttl": lambda _: 600})
    assert set(general["runs"].values()) == {1}

    for options in ({"ttl": 600}, {"ttl": 10**8, "tags": ["other"]}):
        assert observe_miss(new_cache(), style, method, FACTORIES[case], options) == general


def test_functions_of_memoize_run_once_for_a_miss(new_cache, style):
    memoize = new_cache().memoize(
        ttl=lambda _: counted("ttl", 600), tags=lambda: counted("tags", ["tag"]), key=lambda: counted("key", 1)
    )

    style.run(memoize(style.function(lambda: counted("factory", Lazy())))())

    assert dict(RUNS) == {"key": 1, "tags": 1, "factory": 1, "ttl": 1, "pickle": 1}


@pytest.mark.parametrize("options", [{}, {"stale": 60}, {"refresh_ahead": 0.9}])
def test_each_hit_unpickles_once(new_cache, style, options):
    cache = new_cache()
    memoized = cache.memoize(ttl=3600, **options)(style.function(lambda _: Lazy()))

    for _ in range(11):
        style.run(memoized(1))
        style.run(style.of(cache).get_or_compute("key", Lazy, ttl=3600, **options))
        style.run(style.of(cache).get_or_compute_many(["of many"], lambda _: {"of many": Lazy()}, ttl=3600, **options))

    assert dict(RUNS) == {"pickle": 3, "unpickle": 30}


@pytest.mark.parametrize("guard_sets", [False, True])
@pytest.mark.parametrize("length", [1, 100_000])
def test_each_write_serializes_once(new_cache, style, guard_sets, length):
    serializer = SimpleNamespace(dumps=lambda value: counted(value, json.dumps(value)), loads=json.loads)
    cache = new_cache(serializer=serializer, guard_sets=guard_sets)
    calls = style.of(cache)
    value = "x" * length

    cache.get_or_compute("invalidated", str, ttl=600, tags=["tag"])
    cache.clear_tag("tag")
    cache.get("missed")

    writes = [("add", "new"), ("add", "invalidated"), ("replace", "new"), ("set", "missed")]
    for method, key in writes:
        assert style.run(getattr(calls, method)(key, value))
        assert RUNS.pop(value) == 1, (method, key)
        assert cache.get(key)[0] == value


def test_bulk_write_pickles_each_value_once(new_cache, style):
    style.run(style.of(new_cache()).put_many({"record": {"id": 1, "rows": Lazy()}, "list": [1, Lazy()]}))

    assert dict(RUNS) == {"pickle": 2}


def test_write_of_a_subclass_gets_the_value_itself(style):
    class Counting(AsyncCache if style.is_async else Cache):
        def put(self, key, value, *args, **kwargs):
            return super().put(key, counted(value, value), *args, **kwargs)

    cache = Counting(Cache(nodes=1)) if style.is_async else Counting(nodes=1)

    assert style.run(cache.set("key", "value"))
    assert dict(RUNS) == {"value": 1}


class Keyed:
    def __init__(self, key=int):
        self.key = key

    def __cache_key__(self):
        return counted("__cache_key__", self.key)()


class KeyedEnum(enum.Enum):
    ONE = 1

    def __cache_key__(self):
        return counted("__cache_key__", 1)


SENTINEL = object()


@pytest.mark.parametrize(
    ("function", "args", "kwargs", "is_valid"),
    [
        pytest.param(lambda _: 1, [KeyedEnum.ONE], {}, True, id="enum"),
        pytest.param(lambda _, _options=[]: 1, [Keyed()], {}, True, id="mutable default"),
        pytest.param(lambda _, _other=SENTINEL: 1, [Keyed(), SENTINEL], {}, True, id="sentinel"),
        pytest.param(lambda _, **_others: 1, [Keyed()], {"two words": 1}, True, id="unusual keyword"),
        pytest.param(lambda *_: 1, [Keyed(), object()], {}, False, id="unkeyable argument"),
        pytest.param(lambda _: 1, [Keyed(lambda: fail(TypeError()))], {}, False, id="raises"),
    ],
)
def test_cache_key_method_runs_once_for_each_call(function, args, kwargs, is_valid):
    memoized = Cache(nodes=1).memoize(ttl=600)(function)

    for call in (memoized, memoized, memoized.invalidate):
        with contextlib.nullcontext() if is_valid else pytest.raises(TypeError):
            call(*args, **kwargs)
        assert RUNS.pop("__cache_key__") == 1
