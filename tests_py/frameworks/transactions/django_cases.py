"""`contrib.django.track_transactions`, on PostgreSQL if DCC_TEST_POSTGRES_PORT is set and otherwise on SQLite."""

import asyncio
import contextlib
import os
import subprocess
import sys

import django
import pytest
from django.apps import apps
from django.conf import settings
from django.core.cache import caches
from django.db import connections, models, transaction
from django.http import HttpResponse
from django.test import Client, TestCase
from django.urls import path

from support.paths import TESTS

from .common import Cases
from .databases import LEVELS, READ, WRITE, Django, RollbackError, create_sqlite, django_settings
from .races import memoized_read
from .stored_values import StoredValueCases

PORT = os.environ.get("DCC_TEST_POSTGRES_PORT")
KINDS = LEVELS if PORT else ("sqlite",)

urlpatterns = []


@pytest.fixture(scope="module", autouse=True)
def _site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("django")
    databases = {kind: django_settings(kind, PORT or create_sqlite(folder / kind)) for kind in KINDS}
    for database in databases.values():
        database["ATOMIC_REQUESTS"] = True
    backend = {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "OPTIONS": {"TRACK_TRANSACTIONS": True}}
    settings.configure(
        SECRET_KEY="of tests",
        ALLOWED_HOSTS=["testserver"],
        ROOT_URLCONF=__name__,
        DATABASES={"default": django_settings("sqlite", create_sqlite(folder / "default")), **databases},
        CACHES={"default": backend},
    )
    django.setup()
    meta = type("Meta", (), {"app_label": "tests", "db_table": "counter"})
    type("Row", (models.Model,), {"__module__": __name__, "Meta": meta, "value": models.IntegerField()})


@pytest.fixture(autouse=True)
def _new_backend():
    """Django keeps its backend, whose cache is closed with the test that has made it."""
    yield
    with contextlib.suppress(AttributeError):
        del caches["default"]


@pytest.fixture
def db(kind, cache):
    with contextlib.closing(Django(kind)) as db:
        yield db


@pytest.fixture
def other_db():
    with contextlib.closing(Django("default")) as other:
        yield other


def get(view):
    urlpatterns[:] = [path("", view)]
    return Client(raise_request_exception=False).get("/").status_code


class TestDjango(Cases, StoredValueCases):
    pass


def test_atomic_request_repeats_its_invalidation_after_the_commit(db, cache):
    db.track(cache)
    read, invalidate = memoized_read(cache)
    before = db.value()

    def view(_):
        db.run(WRITE)
        invalidate()
        assert db.elsewhere(db.call, read) == before
        return HttpResponse()

    assert get(view) == 200
    assert db.call(read) == before + 1


def test_atomic_request_that_fails_stores_nothing(db, cache):
    db.track(cache)
    read, _ = memoized_read(cache)
    before, seen = db.value(), []

    def view(_):
        db.run(WRITE)
        seen.append(read(db))
        raise RollbackError

    assert get(view) == 500
    assert (seen, db.call(read)) == ([before + 1], before)


def test_atomic_request_that_only_reads_fills_the_cache(db, cache):
    db.track(cache)
    read, _ = memoized_read(cache)
    assert [get(lambda _: HttpResponse(read(db))) for _ in range(2)] == [200, 200]
    assert (read.cache_info().hits, read.cache_info().misses) == (1, 1)


def test_backend_option_repeats_a_delete_after_the_commit(db):
    backend = caches["default"]
    with db.transaction():
        db.run(WRITE)
        backend.delete("key")
        db.elsewhere(backend.set, "key", "old")
        assert (backend.get("key"), db.elsewhere(backend.get, "key")) == (None, "old")
    assert backend.get("key") is None


def test_delete_pattern_is_repeated_after_the_commit(db):
    backend = caches["default"]
    backend.clear()
    with db.transaction():
        db.run(WRITE)
        backend.delete_pattern("user:*")
        db.elsewhere(backend.set_many, {"user:1": "old", "user:2": "old", "other": "kept"})
        backend.set("user:3", "new")
    assert backend.get_many(["user:1", "user:2", "user:3", "other"]) == {"user:3": "new", "other": "kept"}


def test_keys_and_delete_pattern_see_a_deferred_set(db):
    backend = caches["default"]
    backend.clear()
    backend.set("user:1", "old")
    with db.transaction():
        db.run(WRITE)
        backend.set_many({"user:1": "new", "user:2": "new"})
        assert sorted(backend.keys("user:*")) == ["user:1", "user:2"]
        assert (backend.delete_pattern("user:*"), backend.keys("user:*")) == (2, [])
    assert backend.keys("user:*") == []


def test_invalidation_is_repeated_when_an_on_commit_callback_raises(db, cache):
    db.track(cache)
    read, invalidate = memoized_read(cache)
    with contextlib.suppress(ZeroDivisionError), db.transaction():
        transaction.on_commit(lambda: 1 / 0, db.kind)
        db.run(WRITE)
        invalidate()
        before = db.elsewhere(db.call, read)
    assert db.call(read) == before + 1


def test_set_is_dropped_when_the_connection_closes_in_a_transaction(db, cache):
    db.track(cache)
    with db.transaction():
        db.run(WRITE)
        cache.set("key", 1)
        connections[db.kind].close()
        assert (connections[db.kind].closed_in_transaction, cache.get_value("key")) == (True, None)
    assert cache.get_value("key") is None


def test_get_or_set_with_a_constant_uses_the_cache_after_a_write(db):
    backend = caches["default"]
    backend.clear()
    backend.set("version", 7)
    with db.rolled_back():
        db.run(WRITE)
        assert (backend.get_or_set("version", 1), asyncio.run(backend.aget_or_set("version", 1))) == (7, 7)
        assert (backend.get_or_set("orders", 0), backend.incr("orders")) == (0, 1)
    assert backend.get("orders") == 1


def test_incr_version_survives_a_rollback(db):
    backend = caches["default"]
    backend.set("moved", "value")
    with db.rolled_back():
        db.run(WRITE)
        backend.incr_version("moved")
    assert backend.get("moved", version=2) == "value"


def test_repeated_delete_pattern_spares_what_the_transaction_has_stored_since(db):
    backend = caches["default"]
    backend.clear()
    with db.transaction():
        backend.delete_pattern("code:*")
        backend.set("code:set", 1)
        db.run(WRITE)
        backend.add("code:added", 2)
    assert backend.get_many(["code:set", "code:added"]) == {"code:set": 1, "code:added": 2}


def test_delete_of_an_earlier_request_in_the_same_thread_beats_a_set_within_the_lag(db, cache):
    db.track(cache, lag=300)
    assert get(lambda _: HttpResponse(cache.delete("key"))) == 200
    results = []
    assert get(lambda _: HttpResponse(results.append(cache.set("key", db.run(READ))))) == 200
    assert results == [False]


@pytest.mark.parametrize(("ending", "expected"), [("COMMIT", "new"), ("ROLLBACK", "old")])
def test_transaction_in_raw_sql_is_tracked(db, cache, ending, expected):
    db.track(cache)
    read, invalidate = memoized_read(cache)
    cache.set("key", "old")
    db.run("BEGIN")
    db.run(WRITE)
    invalidate()
    read(db)
    cache.set("key", "new")
    db.elsewhere(db.call, read)
    db.run(ending)
    assert (cache.get_value("key"), db.call(read)) == (expected, db.value())


@pytest.mark.skipif(not PORT, reason="needs PostgreSQL")
@pytest.mark.parametrize("is_debug", [False, True])
@pytest.mark.parametrize("how", ["select", "callproc", "copy"])
def test_write_through_a_sql_function_or_copy_keeps_uncommitted_results_out_of_the_cache(
    db, cache, how, is_debug, monkeypatch
):
    db.track(cache)
    db.run(f"CREATE OR REPLACE FUNCTION bump() RETURNS void AS '{WRITE}' LANGUAGE sql")
    monkeypatch.setattr(connections[db.kind], "force_debug_cursor", is_debug)
    with db.rolled_back(), connections[db.kind].cursor() as cursor:
        if how == "select":
            cursor.execute("SELECT bump()")
        elif how == "callproc":
            cursor.callproc("bump")
        else:
            with cursor.copy("COPY counter FROM STDIN") as copy:
                copy.write_row((2, 0))
        assert cache.get_or_compute("key", lambda: "uncommitted", ttl=60) == "uncommitted"
    assert cache.get_value("key") is None


FIRST_USE = """
import sys, django
from django.conf import settings
from django.core.cache import cache
from django.db import connection, transaction
from frameworks.transactions.databases import READ, WRITE, django_settings
kind, address, begin, sql = sys.argv[1:]
backend = {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "OPTIONS": {"track_transactions": True}}
settings.configure(DATABASES={"default": django_settings(kind, address)}, CACHES={"default": backend})
django.setup()
atomic = transaction.atomic()
atomic.__enter__() if begin == "atomic" else transaction.set_autocommit(False)
connection.cursor().execute(sql)
cache.set("stored", 1)
cache.get_or_set("computed", lambda: 1)
atomic.__exit__(ValueError, None, None) if begin == "atomic" else transaction.rollback()
print(*cache.get_many(["stored", "computed"]))
"""


@pytest.mark.parametrize("begin", ["atomic", "manual"])
@pytest.mark.parametrize(("sql", "kept"), [(READ, ["stored"]), (WRITE, [])], ids=["read", "write"])
def test_cache_first_used_inside_a_transaction_keeps_stored_values_and_caches_no_row(begin, sql, kept):
    database = settings.DATABASES[KINDS[-1]]
    command = [sys.executable, "-c", FIRST_USE, KINDS[-1], str(PORT or database["NAME"]), begin, sql]
    assert subprocess.check_output(command, cwd=TESTS, text=True, timeout=120).split() == kept


@pytest.mark.parametrize("wrap", [lambda rows: rows, list, lambda rows: {"rows": rows}], ids=["lazy", "list", "nested"])
def test_get_or_set_with_rows_caches_no_uncommitted_one(db, wrap):
    backend = caches["default"]
    backend.clear()
    with db.rolled_back():
        db.run(WRITE)
        backend.get_or_set("rows", wrap(apps.all_models["tests"]["row"].objects.using(db.kind)))
    assert backend.get("rows") is None


def test_failed_request_in_a_django_test_case_keeps_only_the_sets_before_its_first_sql_write(db, cache):
    def view(_):
        cache.incr("requests")
        cache.set("before", cache.get_value("before", 0) + 1)
        db.run(WRITE)
        cache.set("after", 1)
        raise RollbackError

    class Case(TestCase):
        databases = frozenset(settings.DATABASES)

    db.track(cache)
    blocks = Case._enter_atomics()
    try:
        db.run(WRITE)
        assert [get(view) for _ in range(3)] == [500] * 3
        assert [cache.get_value(key) for key in ("requests", "before", "after")] == [3, 3, None]
    finally:
        Case._rollback_atomics(blocks)
