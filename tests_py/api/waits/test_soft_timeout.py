"""With `soft_timeout`, a stale value is refreshed in the background, and its caller waits only that long."""

import asyncio
import contextvars
import io
import threading

import flask
import pytest

from distributed_consistent_cache import AsyncCache, Cache
from distributed_consistent_cache._drivers import background_slots
from support.helpers import wait_until, wait_until_async

from .callers import GUARD_SECONDS, hanging, unexpected

OPTIONS = {"ttl": 60, "stale": 600}
PATIENT = OPTIONS | {"soft_timeout": GUARD_SECONDS}
AT_ONCE = OPTIONS | {"soft_timeout": 0}

tenant = contextvars.ContextVar("tenant")


def with_stale(cache, key="key"):
    cache.put(key, "old", ttl=300)
    return cache


@pytest.fixture
def may_end():
    event = threading.Event()
    yield event
    event.set()


@pytest.mark.parametrize("seconds", [0, 0.01])
def test_slow_source_gives_the_stale_value_and_is_stored_later(connect, seconds):
    cache = with_stale(connect())
    with hanging(cache, value="new", **OPTIONS, soft_timeout=seconds):
        wait_until(lambda: cache.stats().stale_answers == 1)
        assert connect().get_or_compute("key", unexpected, **PATIENT) == "old"
    wait_until(lambda: cache.get_value("key") == "new")


def test_fast_source_gives_the_new_value(connect, style):
    cache = connect()
    load = cache.namespace("shop").memoize(**PATIENT)(style.function(lambda: "new"))
    with_stale(cache, load.key_for())
    assert style.run(load()) == "new"


def test_error_within_the_time_follows_on_error(style):
    cache = style.of(with_stale(Cache(nodes=1)))
    with pytest.raises(ZeroDivisionError):
        style.run(cache.get_or_compute("key", lambda: 1 / 0, **PATIENT))
    assert style.run(cache.get_or_compute("key", lambda: 1 / 0, **PATIENT, on_error="stale")) == "old"


@pytest.mark.parametrize("options", [OPTIONS, PATIENT])
@pytest.mark.parametrize("how", ["key", "tag", "namespace"])
def test_value_that_is_invalidated_during_the_wait_is_not_served(connect, how, options):
    shop = connect().namespace("shop")
    shop.get_or_compute("key", lambda: "old", ttl=300, tags=["tag"])

    def load():
        {"key": lambda: shop.delete("key"), "tag": lambda: shop.clear_tag("tag"), "namespace": shop.clear}[how]()
        raise OSError("down")

    with pytest.raises(OSError, match="down"):
        shop.get_or_compute("key", load, **options, on_error="stale")


def test_background_fill_loses_to_an_invalidation(connect):
    cache = with_stale(connect())
    with hanging(cache, **AT_ONCE):
        cache.delete("key")
    wait_until(lambda: cache.stats().fills_lost == 1)
    assert "key" not in cache


@pytest.mark.parametrize(("limit", "expected"), [(3600, 16), (0, 24)])
def test_hung_threads_are_bounded(may_end, monkeypatch, limit, expected):
    monkeypatch.setattr(background_slots, "_LIMIT_SECONDS", limit)
    cache = Cache(nodes=1)
    before = set(threading.enumerate())
    for key in map(str, range(50)):
        assert with_stale(cache, key).get_or_compute(key, may_end.wait, **AT_ONCE) == "old"
    assert len(set(threading.enumerate()) - before) == expected
    assert with_stale(cache).get_or_compute("key", lambda: "another function", **PATIENT) == "another function"


def test_function_that_hangs_gets_one_call_at_a_time_until_one_ends():
    slots = background_slots.BackgroundSlots()
    slots.acquire("hung", "function", None).overdue_at = 0
    probe = slots.acquire("a", "function", None)
    assert slots.acquire("b", "function", None) is None

    probe.has_called_source = True
    slots.release(probe)
    assert all(slots.acquire(key, "function", None) for key in "ab")


@pytest.mark.slow
@pytest.mark.parametrize("connect", ["process", "server"], indirect=True)
def test_hung_thread_does_not_keep_its_key(connect, monkeypatch):
    monkeypatch.setattr(background_slots, "_LIMIT_SECONDS", 0.05)
    other = connect()
    with hanging(with_stale(connect()), **AT_ONCE):
        wait_until(lambda: other.get_or_compute("key", lambda: "new", **PATIENT) == "new")


def test_hung_task_is_cancelled(connect, monkeypatch, caplog):
    monkeypatch.setattr(background_slots, "_LIMIT_SECONDS", 0.05)
    cache = AsyncCache(with_stale(connect()))

    async def main():
        assert await cache.get_or_compute("key", asyncio.Event().wait, **AT_ONCE) == "old"
        await wait_until_async(lambda: len(asyncio.all_tasks()) == 1)

    asyncio.run(main())
    assert "TimeoutError" in caplog.text


def test_background_call_keeps_the_variables_of_its_caller(may_end):
    cache = Cache(nodes=1)

    def request():
        for key in "ab":
            tenant.set(key.upper())
            with_stale(cache, key).get_or_compute(key, lambda: may_end.wait() and key + tenant.get(), **AT_ONCE)  # noqa: B023

    contextvars.Context().run(request)
    may_end.set()
    wait_until(lambda: [cache.get_value(key) for key in "ab"] == ["aA", "bB"])


@pytest.mark.parametrize("is_argument", [True, False])
def test_caller_with_a_session_computes(is_argument):
    cache = Cache(nodes=1)
    load = cache.memoize(**AT_ONCE, ignore=["session"])(lambda session: threading.get_ident())
    with_stale(cache, load.key_for(None))

    context = contextvars.Context()
    context.run(tenant.set, None if is_argument else io.BytesIO())
    assert context.run(load, io.BytesIO() if is_argument else None) == threading.get_ident()


def flask_connection():
    return flask.g.setdefault("db", io.BytesIO())


def test_flask_call_has_its_own_connection_which_is_closed():
    cache = with_stale(Cache(nodes=1))
    app = flask.Flask(__name__)
    app.teardown_appcontext(lambda _: flask_connection().close())
    used = []

    def load():
        used.append(flask_connection())
        return flask.g.tenant, flask.request.args["page"]

    with app.test_request_context("/?page=2"):
        flask.g.tenant = "shop"
        own = flask_connection()
        assert cache.get_or_compute("key", load, **PATIENT) == ("shop", "2")
        assert (used[0].closed, own.closed) == (True, False)


def test_flask_caller_computes_if_the_function_needs_its_connection():
    cache = with_stale(Cache(nodes=1))
    with flask.Flask(__name__).test_request_context():
        own = flask_connection()
        assert cache.get_or_compute("key", lambda: id(flask.g.db), **PATIENT) == id(own)


def test_invalid_soft_timeout_is_refused():
    cache = Cache(nodes=1)
    with pytest.raises(ValueError, match="soft_timeout requires stale"):
        cache.memoize(ttl=60, soft_timeout=1)
    with pytest.raises(ValueError, match="soft_timeout"):
        cache.memoize(**OPTIONS, soft_timeout=-1)
    with pytest.raises(TypeError, match="not for get_or_compute_many"):
        cache.get_or_compute_many(["key"], unexpected, **AT_ONCE)


BACKGROUND = [AT_ONCE, {"ttl": 6000, "refresh_ahead": 0.5}]


@pytest.mark.parametrize("options", BACKGROUND)
def test_nested_def_in_a_loop_refreshes_its_own_key(options, may_end):
    cache = Cache(nodes=1)
    last = None

    def read():
        return name

    def load():
        nonlocal last
        may_end.wait(GUARD_SECONDS)
        last = value = read()
        return value

    for name in "ab":
        assert contextvars.Context().run(with_stale(cache, name).get_or_compute, name, load, **options) == "old"
    may_end.set()

    wait_until(lambda: "old" not in map(cache.get_value, "ab"))
    assert list(map(cache.get_value, "ab")) == ["a", "b"]
    assert last is not None


@pytest.mark.parametrize("options", BACKGROUND)
def test_result_of_a_changed_argument_is_not_stored(options, may_end):
    cache = Cache(nodes=1)

    @cache.memoize(**options, version=repr(options))
    def load(query):
        may_end.wait(GUARD_SECONDS)
        return query["pages"][0]

    query = {"pages": [1]}
    with_stale(cache, load.key_for(query))
    assert contextvars.Context().run(load, query) == "old"
    query["pages"][0] = 2
    may_end.set()

    wait_until(lambda: load({"pages": [1]}) != "old")
    assert load.peek({"pages": [1]}) == 1
