"""`contrib.django.track_transactions`, on PostgreSQL if DCC_TEST_POSTGRES_PORT is set and otherwise on SQLite."""

import contextlib
import os

import django
import pytest
from django.conf import settings
from django.core.cache import caches
from django.db import connections, transaction
from django.http import HttpResponse
from django.test import Client
from django.urls import path

from .common import Cases
from .databases import LEVELS, WRITE, Django, RollbackError, create_sqlite, django_settings
from .races import memoized_read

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


class TestDjango(Cases):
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
    assert cache.get_value("key") is None
