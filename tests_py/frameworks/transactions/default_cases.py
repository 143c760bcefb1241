"""Django's backend without `track_transactions`, on SQLite. No cache of this process is tracked."""

import contextlib
import contextvars
import io
import sys
import threading
import types
import uuid

import django
import pytest
from asgiref.sync import async_to_sync
from django.apps import apps
from django.conf import settings
from django.core.cache.utils import make_template_fragment_key
from django.db import connection, connections
from django.test import RequestFactory, TestCase

from distributed_consistent_cache import Cache as PlainCache
from distributed_consistent_cache import ManualClock
from distributed_consistent_cache._runtime import threads
from distributed_consistent_cache.contrib.django import Cache
from support import servers
from support.connecting import TIMEOUT_SECONDS
from support.helpers import code_called, wait_until

from .databases import READ, WRITE, Django, RollbackError, create_sqlite, django_settings


@pytest.fixture(scope="module", autouse=True)
def _site(tmp_path_factory):
    database = django_settings("sqlite", create_sqlite(tmp_path_factory.mktemp("django") / "db"))
    settings.configure(
        SECRET_KEY="of tests", DATABASES={"default": database}, INSTALLED_APPS=["django.contrib.contenttypes"]
    )
    django.setup()


@pytest.fixture
def account():
    """Any model instance."""
    return apps.get_model("contenttypes.ContentType")(id=1)


@pytest.fixture
def db():
    database = Django("default")
    database.run("UPDATE counter SET value = 0")
    yield database
    database.close()


@pytest.fixture(params=["process", "server", "fleet"])
def open_backend(request):
    location = "memory://"
    if request.param == "server":
        location = request.getfixturevalue("server").url
    elif request.param == "fleet":
        location = [one.url for one in servers.three()]
    shared = {"prefix": f"{uuid.uuid4().hex}:", "timeout": TIMEOUT_SECONDS, "replicas": None}

    def open_backend(key_prefix="", **options):
        backend = Cache(location, {"KEY_PREFIX": key_prefix, "OPTIONS": shared | options})
        backend.get("first")
        return backend

    return open_backend


@pytest.fixture
def backend(open_backend):
    return open_backend()


INVALIDATIONS = {
    "delete": lambda backend: backend.delete("row"),
    "adelete": lambda backend: async_to_sync(backend.adelete)("row"),
    "delete_many": lambda backend: backend.delete_many(["row", "other"]),
    "delete_pattern": lambda backend: backend.delete_pattern("r*"),
    "touch": lambda backend: backend.touch("row", 0),
    "clear": lambda backend: backend.clear(),
    "cache.delete": lambda backend: backend.cache.delete(backend.make_key("row")),
    "cache.remove_many": lambda backend: backend.cache.remove_many([backend.make_key("row")]),
    "cache.pop": lambda backend: backend.cache.pop(backend.make_key("row")),
}


@pytest.mark.parametrize("name", INVALIDATIONS)
def test_commit_repeats_an_invalidation(db, backend, name):
    def read():
        return backend.get_or_set("row", lambda: db.run(READ))

    assert read() == 0
    with db.transaction():
        db.run(WRITE)
        INVALIDATIONS[name](backend)
        assert db.elsewhere(read) == 0
    assert read() == 1


@pytest.mark.parametrize("key_prefix", ["", "shop"])
@pytest.mark.parametrize("way", ["invalidate", "invalidate_all", "tag", "namespace"])
def test_commit_repeats_the_invalidation_of_a_memoized_result(db, open_backend, way, key_prefix):
    cache = open_backend(key_prefix).cache
    rows = cache.namespace("rows")
    read = rows.memoize(lambda: db.run(READ), ttl=60, tags=["rows"], ignore=["db"])
    ways = {"tag": lambda: cache.clear_tag("rows"), "namespace": rows.clear}

    assert read() == 0
    with db.transaction():
        db.run(WRITE)
        (ways.get(way) or getattr(read, way))()
        assert db.elsewhere(read) == 0
    assert read() == 1


@pytest.mark.parametrize("store", ["set", "add"])
def test_commit_deletes_a_row_that_was_cached_after_a_miss(db, backend, store):
    def read():
        if (row := backend.get("row")) is None:
            getattr(backend, store)("row", row := {"value": db.run(READ)})
        return row["value"]

    assert read() == 0
    with db.transaction():
        backend.delete("row")
        db.run(WRITE)
        assert db.elsewhere(read) == 0
    assert read() == 1


@pytest.mark.parametrize("way", ["get_or_set", "aget_or_set", "get_or_compute", "traced", "writing", "get then set"])
def test_rolled_back_result_is_not_stored(db, backend, way):
    def query():
        if way == "writing" and connection.in_atomic_block:
            db.run(WRITE)
        return db.run(READ)

    def read():
        if way == "get then set":
            if (value := backend.get("row")) is None:
                backend.set("row", value := query())
            return value
        if way == "aget_or_set":
            value = query()
            return async_to_sync(backend.aget_or_set)("row", lambda: value)
        if way == "get_or_compute":
            return backend.cache.get_or_compute(backend.make_key("row"), query, ttl=60)
        return backend.get_or_set("row", query)

    if way == "traced":
        backend.add = lambda *args, _add=backend.add, **kwargs: _add(*args, **kwargs)
    with db.rolled_back():
        if way != "writing":
            db.run(WRITE)
            backend.delete("row")
        assert read() == 1
        assert db.elsewhere(backend.get, "row") is None
    assert read() == 0


STORES = {
    "set": lambda backend, row: backend.set("row", row),
    "set after a miss": lambda backend, row: (backend.get("row"), backend.set("row", row)),
    "aset": lambda backend, row: async_to_sync(backend.aset)("row", row),
    "add": lambda backend, row: backend.add("row", [row]),
    "set_many": lambda backend, row: backend.set_many({"row": {"account": row}}),
}


@pytest.mark.parametrize("name", STORES)
@pytest.mark.parametrize("end", ["commit", "rollback", "savepoint"])
def test_only_a_rollback_deletes_a_stored_model_instance(db, backend, account, name, end):
    outer = db.transaction() if end == "savepoint" else contextlib.nullcontext()
    with outer, db.transaction() if end == "commit" else db.rolled_back():
        backend.set("before", account)
        db.run(WRITE)
        STORES[name](backend, account)
        backend.set("attempts", [[] for _ in range(2000)])
        assert backend.has_key("row")
    assert backend.has_key("row") == (end == "commit")
    assert backend.has_key("before")
    assert backend.has_key("attempts")


def test_template_fragment_of_uncommitted_rows_is_not_stored(db, backend):
    key = make_template_fragment_key("balance")
    with db.rolled_back():
        db.run(WRITE)
        backend.set(key, "1")
    assert backend.get(key) is None


def test_result_from_an_outdated_snapshot_is_not_stored(db, backend):
    with db.transaction():
        db.run(READ)
        db.elsewhere(lambda: (db.run(WRITE), backend.delete("row")))
        assert backend.get_or_set("row", lambda: db.run(READ)) == 0
    assert backend.get("row") is None


def test_reading_transaction_stores_results_and_a_writing_one_gets_them(db, backend):
    with db.transaction():
        db.run(READ)
        backend.get_or_set("token", lambda: "first")
        db.run(WRITE)
        assert backend.get_or_set("token", lambda: "second") == "first"


def test_throttles_count_the_attempts_of_rolled_back_requests(db, backend):
    for _ in range(5):
        with db.rolled_back():
            db.run(WRITE)
            attempts = backend.get("set", 0)
            db.run(READ)
            backend.set("set", attempts + 1)
            backend.add("add", 0)
            backend.incr("add")
            backend.get_or_set("computed", int)
            backend.incr("computed")
    assert backend.get_many(["set", "add", "computed"]) == {"set": 5, "add": 5, "computed": 5}


def test_commit_keeps_what_the_transaction_has_stored_since_its_delete(db, backend):
    keys = ["set", "missed", "add", "many", "put"]
    with db.transaction():
        db.run(WRITE)
        backend.delete_many(keys)
        backend.set("set", 1)
        backend.set("missed", backend.get("missed", 1))
        backend.add("add", 1)
        backend.set_many({"many": 1})
        backend.cache.set(backend.make_key("put"), 1)
    assert backend.get_many(keys) == dict.fromkeys(keys, 1)


@pytest.mark.parametrize(
    ("open_backend", "is_own"),
    [("process", True), ("server", True), ("server", False), ("fleet", True), ("fleet", False)],
    indirect=["open_backend"],
)
def test_commit_leaves_a_released_lock_to_its_next_holder(db, backend, is_own):
    # The backend knows nothing of the second `add`, as of one in another process.
    assert backend.add("lock", {"owner": 1}) if is_own else backend.cache.add(backend.make_key("lock"), "first")
    with db.transaction():
        db.run(WRITE)
        backend.delete("lock")
        assert db.elsewhere(backend.add, "lock", "next")
    assert backend.get("lock") == "next"


def test_test_case_is_no_transaction(db, backend):
    class Case(TestCase):
        def test(self):
            backend.clear()
            backend.get_or_set("before", lambda: 1)
            with db.transaction():
                db.run(WRITE)
                backend.get_or_set("after", lambda: 1)
            assert backend.get_many(["before", "after"]) == {"before": 1, "after": 1}

    Case.setUpClass()
    try:
        Case("test").debug()
    finally:
        Case.tearDownClass()
        Case.doClassCleanups()


def test_alias_can_ignore_transactions_beside_one_that_follows_them(db, open_backend):
    following = open_backend()
    ignoring = open_backend(track_transactions=False)
    with db.transaction():
        db.run(WRITE)
        following.get_or_set("private", lambda: 1)
        ignoring.get_or_set("stored", lambda: 1)
    assert following.get_many(["private", "stored"]) == {"stored": 1}


@pytest.mark.parametrize(("name", "args"), [("set", ("key", 1, 60)), ("delete", ("key",))])
def test_underlying_cache_takes_no_more_python_calls_outside_a_transaction(open_backend, name, args):
    def calls(cache):
        getattr(cache, name)(*args)
        return len(code_called(lambda: getattr(cache, name)(*args)))

    assert calls(open_backend().cache) == calls(open_backend(track_transactions=False).cache)


def test_queries_outside_a_transaction_are_not_wrapped(db, backend):
    with contextlib.suppress(RollbackError), db.transaction():
        raise RollbackError
    assert connection.execute_wrappers == []


def refreshes_in_caller(factory, options):
    def refresh():
        clock = ManualClock()
        with PlainCache(nodes=1, clock=clock) as cache:
            cache.get_or_compute("rows", lambda: 0, ttl=10, **options)
            clock.advance(11 if "stale" in options else 9)
            return cache.get_or_compute("rows", factory, ttl=10, **options)

    return contextvars.Context().run(refresh) == threading.get_ident()


REFRESHES = [{"stale": 60, "soft_timeout": 30}, {"refresh_ahead": 0.1}]


@pytest.mark.parametrize("holder", ["django-multitenant", "engine", "thread-local", "request", "large tenant"])
@pytest.mark.parametrize("options", REFRESHES)
def test_refresh_stays_in_the_thread_that_has_the_tenant(monkeypatch, holder, options):
    # The factory only names the class, as it would a global.
    class Holder:
        state = threading.local()

    if holder == "django-multitenant":
        monkeypatch.setitem(sys.modules, "django_multitenant", types.ModuleType("django_multitenant"))
    elif holder == "engine":
        monkeypatch.setitem(settings.DATABASES["default"], "ENGINE", "django_tenants.postgresql_backend")
    else:
        tenants = {"request": RequestFactory().get("/"), "large tenant": [[] for _ in range(2000)]}
        Holder.state.tenant = tenants.get(holder, "north")

    def factory():
        getattr(Holder.state, "tenant", None)
        return threading.get_ident()

    assert refreshes_in_caller(factory, options)


@pytest.mark.parametrize(
    ("folder", "holder", "value", "stays"),
    [
        ("shop", "module", "name", True),
        ("shop", "class", "name", True),
        ("shop", "instance", "name", True),
        ("shop", "module", "client", False),
        ("shop", "module", "none", False),
        ("shop", "module", "request", True),
        ("site-packages", "module", "request", True),
        ("site-packages", "module", "row", True),
        ("site-packages", "module", "name", False),
    ],
)
@pytest.mark.parametrize("options", REFRESHES)
def test_refresh_heeds_a_thread_local_that_only_a_manager_reads(
    monkeypatch, account, folder, holder, value, stays, options
):
    values = {"name": "north", "client": io.BytesIO(), "request": RequestFactory().get("/"), "row": account}
    state = threading.local()
    state.tenant = values.get(value)

    module = types.ModuleType(f"tenants_{uuid.uuid4().hex}")
    module.__file__ = f"/{folder}/tenants.py"
    module.Current = type("Current", (), {"__module__": module.__name__})
    module.current = module.Current()
    {"module": module, "class": module.Current, "instance": module.current}[holder].state = state
    monkeypatch.setitem(sys.modules, module.__name__, module)

    assert refreshes_in_caller(lambda: threading.get_ident(), options) == stays  # noqa: PLW0108 - a plain function


@pytest.mark.parametrize("source", ["log", "event"])
def test_background_thread_closes_the_connection_that_a_handler_has_opened(db, source):
    opened = []

    def query(*_):
        db.run(READ)
        opened.append(connections["default"])

    with PlainCache(nodes=2) as cache:
        if source == "log":
            threads.start_log_thread(lambda: not opened, query)
        else:
            cache.on_event(query)
            cache.fail_node(0)
        wait_until(lambda: opened and opened[0].connection is None)
