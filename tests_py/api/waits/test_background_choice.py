"""Which functions `soft_timeout` and `refresh_ahead` run in the background, and the argument `background`."""

import asyncio
import contextlib
import contextvars
import dataclasses
import io
import logging
import sqlite3
import sys
import threading
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import NamedTuple

import httpx
import pytest
import redis
import requests
import sqlalchemy
import urllib3
from sqlalchemy import orm
from starlette.requests import HTTPConnection

from distributed_consistent_cache import Cache
from support.helpers import wait_until

from .callers import GUARD_SECONDS, unexpected

SOFT = {"ttl": 60, "stale": 600, "soft_timeout": GUARD_SECONDS}
AHEAD = {"ttl": 6000, "refresh_ahead": 0.5}

# Each test that needs it sets it.
SHARED = None


class Service:
    def __init__(self, part):
        self.part = part

    def __cache_key__(self):
        return "service"


@dataclasses.dataclass(slots=True)
class Login:
    scope: str
    environ: str


class Quote(NamedTuple):
    close: float


class Unknown:
    def close(self):
        pass


def thread_of(_service=None):
    return threading.get_ident()


def runs_in_background(function, *args, options=SOFT, **others):
    """Call a function, which returns its thread, while its result is due for a refresh."""
    with Cache(nodes=1) as cache:
        memoized = cache.memoize(**options, **others)(function)
        cache.put(memoized.key_for(*args), "old", ttl=300)
        contextvars.Context().run(memoized, *args)

        wait_until(lambda: memoized.peek(*args) != "old")
        return memoized.peek(*args) != threading.get_ident()


@pytest.fixture
def share(monkeypatch):
    return lambda value: monkeypatch.setitem(globals(), "SHARED", value)


@pytest.fixture
def database():
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        yield connection


@pytest.fixture
def engine():
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    yield engine
    engine.dispose()


LONG_LIVED = {
    "logger": lambda: logging.getLogger("rates"),
    "logger adapter": lambda: logging.LoggerAdapter(logging.getLogger("rates")),
    "httpx": lambda: httpx.Client(verify=False),
    "requests": requests.Session,
    "redis": redis.Redis,
    "engine": lambda: sqlalchemy.create_engine("sqlite:///never-opened.db"),
    "fields named scope and environ": lambda: Login("read", "production"),
    "field named close": lambda: Quote(1.1),
    "attributes of those names": lambda: SimpleNamespace(close=1.1, scope={"type": "read"}, META={}),
}


@pytest.mark.parametrize("options", [SOFT, AHEAD])
@pytest.mark.parametrize("make", LONG_LIVED.values(), ids=LONG_LIVED)
def test_object_with_a_long_lived_part_is_refreshed_in_the_background(make, options, caplog):
    assert runs_in_background(thread_of, Service(make()), options=options)
    assert caplog.messages == []


RESOURCES = {
    "Service.part of type _io.BytesIO": io.BytesIO,
    "Unknown": Unknown,
    "ThreadPoolExecutor": ThreadPoolExecutor,
    "HTTPConnectionPool": lambda: urllib3.HTTPConnectionPool("127.0.0.1"),
    "Engine": lambda: sqlalchemy.create_engine("sqlite://"),
    "sessionmaker": lambda: orm.sessionmaker(sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.StaticPool)),
    "sqlalchemy.orm.session.Session": orm.Session,
    "redis.client.Pipeline": lambda: redis.Redis().pipeline(),
    "HTTPConnection.scope": lambda: HTTPConnection({"type": "http", "headers": []}),
    "SimpleNamespace.META": lambda: SimpleNamespace(META={"wsgi.input": None}),
    "more than 1000 objects": lambda: [[] for _ in range(1001)],
}


@pytest.mark.parametrize(("name", "make"), RESOURCES.items(), ids=RESOURCES)
def test_caller_computes_with_a_resource_which_the_warning_names(name, make, caplog):
    assert not runs_in_background(thread_of, Service(make()))

    (message,) = caplog.messages
    assert name in message
    assert "background=True" in message


def test_each_function_warns_once(caplog):
    cache = Cache(nodes=1)
    file = io.BytesIO()
    for factory in [lambda: file.tell(), lambda: file.getvalue()] * 2:  # noqa: PLW0108 - two functions
        cache.put("key", "old", ttl=300)
        cache.get_or_compute("key", factory, **SOFT)
    assert len(caplog.messages) == 2


@pytest.mark.parametrize("options", [SOFT, AHEAD])
@pytest.mark.parametrize(("background", "part"), [(True, Unknown()), (False, "plain"), ("yes", Unknown())])
def test_background_decides_without_a_warning(options, background, part, caplog):
    assert runs_in_background(thread_of, Service(part), options=options, background=background) is bool(background)
    assert caplog.messages == []


@pytest.mark.parametrize("is_in_namespace", [False, True])
@pytest.mark.parametrize("background", [True, False])
def test_get_or_compute_takes_background(style, is_in_namespace, background):
    cache = Cache(nodes=1)
    place = cache.namespace("shop") if is_in_namespace else cache
    place.put("key", "old", ttl=300)
    caller = style.of(cache).namespace("shop") if is_in_namespace else style.of(cache)
    resource = Unknown() if background else None
    thread = threading.get_ident()

    def is_in_background(_resource=resource):
        return asyncio.current_task().get_name() == "cache-refresh" if style.is_async else thread_of() != thread

    assert style.run(caller.get_or_compute("key", is_in_background, **SOFT, background=background)) is background


def test_refresh_ahead_with_background_keeps_the_variables_of_its_caller():
    cache = Cache(nodes=1)
    cache.put("key", "old", ttl=300)
    tenant = contextvars.ContextVar("tenant")
    context = contextvars.Context()
    context.run(tenant.set, "shop")

    assert context.run(cache.get_or_compute, "key", tenant.get, **AHEAD, background=True) == "old"
    wait_until(lambda: cache.get_value("key") == "shop")


def test_invalid_background_is_refused():
    cache = Cache(nodes=1)
    with pytest.raises(TypeError, match="background must be a bool"):
        cache.get_or_compute("key", unexpected, **SOFT, background=1)
    with pytest.raises(ValueError, match="requires soft_timeout or refresh_ahead"):
        cache.memoize(ttl=60, stale=60, background=True)
    with pytest.raises(TypeError, match="not for get_or_compute_many"):
        cache.get_or_compute_many(["key"], unexpected, **AHEAD, background=True)


# ---- objects that the function reaches by name


def uses_global():
    return SHARED is not None and threading.get_ident()


def uses_helper():
    return uses_global()


def uses_attribute():
    return SHARED.part is not None and threading.get_ident()


def uses_method():
    return SHARED.thread()


class Repository(Service):
    def thread(self):
        return self.part is not None and threading.get_ident()


WAYS = {
    "global": (uses_global, lambda database: database),
    "helper": (uses_helper, lambda database: database),
    "cursor": (uses_global, lambda database: database.cursor()),
    "dict": (uses_global, lambda database: {"main": database}),
    "attribute": (uses_attribute, Service),
    "class attribute": (uses_attribute, lambda database: type("Settings", (), {"part": database})),
    "method": (uses_method, Repository),
}


@pytest.mark.parametrize(("function", "wrap"), WAYS.values(), ids=WAYS)
def test_caller_computes_with_a_global_connection(function, wrap, share, database, caplog):
    share(wrap(database))
    assert not runs_in_background(function)
    assert not runs_in_background(function, options=AHEAD)
    assert runs_in_background(function, background=True)

    (message,) = caplog.messages
    assert "SHARED" in message
    assert "of type sqlite3.C" in message


def test_caller_computes_with_a_captured_connection(database):
    assert not runs_in_background(lambda: database is not None and threading.get_ident(), ignore=["database"])


def test_other_globals_leave_the_refresh_in_the_background(share, database, engine):
    per_thread = threading.local()
    per_thread.part = database
    sessions = orm.scoped_session(orm.sessionmaker(engine))

    for shared in (Unknown(), sys.stdout, engine, sessions):
        share(shared)
        assert runs_in_background(uses_global)

    share(per_thread)
    assert runs_in_background(lambda: (hasattr(SHARED, "part") and SHARED.part) or threading.get_ident())


@pytest.mark.parametrize("others", [{}, {"on_error": "stale"}, {"background": True}])
def test_caller_computes_after_sqlite_has_refused_the_thread(share, database, others, caplog):
    share(Service(database))
    cache = Cache(nodes=1)

    def query():
        return vars(SHARED)["part"].execute("SELECT 'new'").fetchone()[0]

    for _ in range(2):
        cache.put("key", "old", ttl=300)
        assert cache.get_or_compute("key", query, **SOFT, **others) == "new"

    (message,) = caplog.messages
    assert "connection of another thread" in message


def test_caller_computes_after_its_client_was_closed_during_a_call():
    cache = Cache(nodes=1)
    is_closed = threading.Event()

    @cache.memoize(**SOFT | {"soft_timeout": 0}, ignore=["client", "is_closed"])
    def load(client):
        is_closed.wait(GUARD_SECONDS)
        return client.get("http://shop.invalid/").text

    def request():
        with httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(200, text="new"))) as client:
            return contextvars.Context().run(load, client)

    cache.put(load.key_for(None), "old", ttl=300)
    assert request() == "old"
    is_closed.set()
    wait_until(lambda: request() == "new")


@pytest.mark.parametrize(
    "wrap",
    [lambda engine: engine, lambda engine: orm.scoped_session(orm.sessionmaker(engine))],
    ids=["engine", "scoped"],
)
def test_caller_computes_with_a_global_engine_in_memory(share, wrap):
    share(wrap(sqlalchemy.create_engine("sqlite://")))
    assert not runs_in_background(uses_global)
    assert runs_in_background(uses_global, background=True)


def test_caller_computes_after_another_thread_has_found_an_empty_database(share, database):
    database.execute("CREATE TABLE item AS SELECT 'new'")
    share(threading.local())
    SHARED.database = database
    cache = Cache(nodes=1)

    def query():
        with contextlib.closing(sqlite3.connect(":memory:")) as own:
            return getattr(SHARED, "database", own).execute("SELECT * FROM item").fetchone()[0]

    cache.put("key", "old", ttl=300)
    assert cache.get_or_compute("key", query, **SOFT) == "new"


@pytest.mark.slow
def test_caller_computes_after_calls_have_failed_with_a_new_captured_pool_each():
    cache = Cache(nodes=1)
    caller = threading.get_ident()

    def request(*, is_first=False):
        has_ended = threading.Event()
        with contextlib.ExitStack() as stack, ThreadPoolExecutor() as pool:
            stack.callback(has_ended.set)

            @cache.memoize(**SOFT | {"soft_timeout": 0}, ignore=["pool", "has_ended"])
            def load():
                has_ended.wait(0 if threading.get_ident() == caller else GUARD_SECONDS)
                return pool.submit(str, "new").result()

            if is_first:
                cache.put(load.key_for(), "old", ttl=300)
            return contextvars.Context().run(load)

    assert request(is_first=True) == "old"
    wait_until(lambda: request() == "new")


@pytest.mark.slow
def test_failures_with_one_long_lived_client_stay_in_the_background():
    cache = Cache(nodes=1)
    cache.put("key", "old", ttl=300)
    session = requests.Session()
    threads = deque()

    def load():
        threads.append(thread_of(session))
        raise ConnectionError

    def has_failed_three_times():
        assert contextvars.Context().run(cache.get_or_compute, "key", load, **SOFT | {"soft_timeout": 0}) == "old"
        return len(threads) >= 3

    wait_until(has_failed_three_times)
    assert thread_of() not in threads


def test_language_is_kept_if_asgiref_has_no_context_variables(run_program):
    run_program("""
    import logging, threading
    import asgiref.local

    logging.disable()

    # Like that of asgiref 3.7, this class keeps its values with the thread.
    asgiref.local.Local = type("Local", (threading.local,), {"__init__": lambda self, thread_critical=False: None})

    import django
    from django.conf import settings
    settings.configure(USE_I18N=True, USE_TZ=True)
    django.setup()
    from django.utils import timezone, translation
    from distributed_consistent_cache import Cache

    def label():
        is_caller = threading.current_thread() is threading.main_thread()
        return translation.gettext("Monday"), timezone.get_current_timezone_name(), is_caller

    soft = {"ttl": 60, "stale": 600, "soft_timeout": 30}
    for options in (soft, {"ttl": 6000, "refresh_ahead": 0.5}, soft | {"background": True}):
        cache = Cache(nodes=1)
        cache.put("key", "old", ttl=300)
        with translation.override("de"), timezone.override(timezone.get_fixed_timezone(60)):
            cache.get_or_compute("key", label, **options)
        assert cache.get_value("key") == ("Montag", "+0100", "background" not in options), options
    """)
