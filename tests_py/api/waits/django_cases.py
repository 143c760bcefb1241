"""Waits in Django transactions, and results that are querysets or models. "replica" is a second SQLite file."""

import asyncio
import contextlib
import itertools
import threading
from unittest import mock

import django
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.apps import apps
from django.conf import settings
from django.core.cache import caches
from django.db import OperationalError, connections, transaction
from django.test import override_settings
from django.utils import translation

from distributed_consistent_cache import AsyncCache, Cache, ManualClock
from distributed_consistent_cache.contrib.django import track_transactions
from support.helpers import wait_until, wait_until_async

from .callers import GUARD_SECONDS, hanging, start, unexpected

ALIASES = ("default", "replica")


@pytest.fixture(scope="module", autouse=True)
def _site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("django")
    settings.configure(
        INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
        DATABASES={alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": folder / alias} for alias in ALIASES},
        CACHES={"default": {"BACKEND": "distributed_consistent_cache.contrib.django.Cache"}},
    )
    django.setup()
    for alias in ALIASES:
        with connections[alias].schema_editor() as editor:
            for model in apps.get_models():
                editor.create_model(model)


@pytest.fixture
def groups():
    manager = apps.get_model("auth.Group").objects
    for alias in ALIASES:
        manager.using(alias).all().delete()
        manager.using(alias).create(pk=1, name="old")
    return manager


@pytest.fixture
def cache():
    with Cache(nodes=1) as cache:
        yield cache


@pytest.fixture
def backend():
    yield caches["default"]
    # Its cache is closed with this test.
    del caches["default"]


def names(rows):
    return [row.name for row in rows]


@contextlib.contextmanager
def manual_transaction():
    transaction.set_autocommit(False)
    yield
    transaction.rollback()
    transaction.set_autocommit(True)


@pytest.mark.parametrize("begin", [transaction.atomic, lambda: transaction.atomic("replica"), manual_transaction])
@pytest.mark.parametrize("method", ["get_or_set", "aget_or_set", "memoize"])
def test_caller_in_an_untracked_transaction_computes_for_itself(backend, limits, begin, method):
    limits(holder=0.05)
    memoized = backend.cache.memoize(ttl=60)(lambda: "own")
    call = {
        "get_or_set": lambda: backend.get_or_set("key", lambda: "own"),
        "aget_or_set": lambda: async_to_sync(backend.aget_or_set)("key", lambda: "own"),
        "memoize": memoized,
    }[method]

    def request():
        with begin():
            return call()

    with hanging(backend.cache, memoized.key_for() if method == "memoize" else backend.make_key("key")):
        assert start(request)() == "own"


@pytest.mark.parametrize("is_database_thread_busy", [False, True])
def test_task_outside_a_transaction_keeps_waiting(limits, monkeypatch, is_database_thread_busy):
    limits(holder=0.01)
    monkeypatch.setattr("distributed_consistent_cache._drivers.async_driver._DATABASE_THREAD_SECONDS", 0.05)
    cache, is_done = Cache(nodes=1), threading.Event()

    async def main():
        busy = asyncio.create_task(sync_to_async(is_done.wait)(GUARD_SECONDS if is_database_thread_busy else 0))
        waiter = asyncio.create_task(AsyncCache(cache).get_or_compute("key", unexpected, ttl=60))
        await wait_until_async(lambda: cache.stats().compute_waits > 0)
        # Longer than both limits, which must not apply.
        await asyncio.sleep(0.2)
        cache.put("key", "put")
        assert await waiter == "put"
        is_done.set()
        assert await busy is is_database_thread_busy

    with hanging(cache):
        asyncio.run(main())


@pytest.mark.parametrize("is_async", [False, True])
def test_get_or_set_takes_over_from_a_hanging_computation(backend, limits, is_async):
    limits(takeover=0.05)
    get_or_set = async_to_sync(backend.aget_or_set) if is_async else backend.get_or_set
    with hanging(backend.cache, backend.make_key("key")):
        assert start(get_or_set, "key", lambda: "own")() == "own"


def test_async_function_may_return_querysets(groups):
    cache = AsyncCache(Cache(nodes=1))

    @cache.memoize(ttl=lambda page: 60 * len(page["rows"]), verify=1)
    async def page():
        return {"rows": groups.all()}

    async def main():
        batch = await cache.get_or_compute_many(["key"], lambda _: {"key": groups.all()}, ttl=60)
        pages = [await page(), await page(), await page.refresh()]
        # Iterating a queryset that is still lazy would raise here.
        return [names(rows) for rows in (batch["key"], *(one["rows"] for one in pages))]

    assert asyncio.run(main()) == [["old"]] * 4
    stats = cache.cache.stats()
    assert (stats.fills_lost, stats.verified, stats.mismatches) == (0, 1, 0)


@pytest.mark.parametrize("way", ["get_or_compute", "batch", "refresh"])
def test_lazy_queryset_is_as_old_as_its_replica(cache, groups, style, way):
    track_transactions(cache, lag=30)
    # A connection of another thread is tracked from its next connect.
    asyncio.run(sync_to_async(connections.close_all)())
    rows, face = style.function(lambda: groups.using("replica")), style.of(cache)
    memoized = face.memoize(ttl=60, ignore=["groups"])(rows)
    key = memoized.key_for()
    read = {
        "get_or_compute": lambda: style.run(face.get_or_compute(key, rows, ttl=60)),
        "batch": lambda: style.run(face.get_or_compute_many([key], lambda _: {key: groups.using("replica")}, ttl=60))[
            key
        ],
        "refresh": lambda: style.run(memoized.refresh()),
    }[way]
    assert names(read()) == names(cache.get(key)[0]) == ["old"]
    cache.remove(key)
    assert names(read()) == ["old"]
    assert key not in cache


def test_lazy_queryset_is_not_stored_over_a_tag_that_was_cleared_within_the_lag(cache, groups):
    track_transactions(cache, lag=30)
    cache.clear_tag("groups")
    assert names(cache.get_or_compute("key", lambda: groups.using("replica"), ttl=60, tags=["groups"])) == ["old"]
    assert "key" not in cache


def test_result_whose_serialization_reads_uncommitted_rows_is_not_stored(cache, groups):
    track_transactions(cache)

    class Lazy:
        def __reduce__(self):
            stack.enter_context(transaction.atomic())
            groups.update(name="uncommitted")
            return list, (names(groups.all()),)

    with contextlib.ExitStack() as stack:
        cache.get_or_compute("key", Lazy, ttl=60)
        transaction.set_rollback(True)
    assert "key" not in cache


def test_failing_lazy_queryset_counts_as_a_failure_of_the_function(groups):
    clock = ManualClock()
    cache, options = Cache(nodes=1, clock=clock), {"ttl": 10, "stale": 100, "on_error": "stale"}
    cache.get_or_compute("key", groups.all, **options)
    clock.advance(11)
    assert names(cache.get_or_compute("key", lambda: groups.extra(where=["no_column"]), **options)) == ["old"]
    with pytest.raises(OperationalError):
        cache.get_or_compute("other", lambda: groups.extra(where=["no_column"]), **options)


@pytest.mark.parametrize("shape", ["instance", "queryset", "set", "values", "related", "prefetched"])
def test_verify_compares_models_by_their_data(groups, shape):
    cache, aliases, numbers = Cache(nodes=1), itertools.cycle(ALIASES), itertools.count(100)
    permissions, types = apps.get_model("auth.Permission").objects, apps.get_model("contenttypes.ContentType").objects
    for alias in ALIASES:
        types.using(alias).update_or_create(pk=1, defaults={"model": "old"})
        permissions.using(alias).update_or_create(pk=1, defaults={"name": "old", "content_type_id": 1})
        groups.using(alias).get().permissions.add(1)

    def load():
        # Each call has another query and another replica.
        alias = next(aliases)
        rows = groups.using(alias).filter(pk__lt=next(numbers))
        return {
            "instance": rows.get,
            "queryset": rows.all,
            "set": lambda: set(rows),
            "values": rows.values,
            "related": permissions.using(alias).select_related("content_type").get,
            "prefetched": rows.prefetch_related("permissions").get,
        }[shape]()

    for _ in range(3):
        cache.get_or_compute("key", load, ttl=60, verify=1)
    assert (cache.stats().verified, cache.stats().mismatches) == (2, 0)
    changed, column = {"related": (types, "model"), "prefetched": (permissions, "name")}.get(shape, (groups, "name"))
    for alias in ALIASES:
        changed.using(alias).update(**{column: "new"})
    cache.get_or_compute("key", load, ttl=60, verify=1)
    assert cache.stats().mismatches == 1


@pytest.mark.parametrize("server", ["wsgi", "asgi", "async view under wsgi"])
def test_soft_timeout_uses_its_own_connection_and_closes_it(cache, groups, backend, server):
    cache.put("key", "stale", ttl=300)
    options = {"ttl": 60, "stale": 600, "soft_timeout": 0}
    may_end = threading.Event()
    used = []

    def load():
        may_end.wait(GUARD_SECONDS)
        used.append(connections["default"])
        return apps.get_model("auth.Group").objects.get().name, translation.get_language()

    def has_ended():
        return cache.get_value("key") == ("old", "de") and used[0].connection is None

    async def view():
        value = await AsyncCache(cache).get_or_compute("key", sync_to_async(load), **options)
        if server == "asgi":
            may_end.set()
            await wait_until_async(has_ended)
        return value

    requests = {
        "wsgi": lambda: cache.get_or_compute("key", load, **options),
        "asgi": lambda: asyncio.run(view()),
        "async view under wsgi": async_to_sync(view),
    }
    with translation.override("de"):
        assert requests[server]() == "stale"

    may_end.set()
    wait_until(has_ended)
    assert used[0] is not connections["default"]


def tenant_key(key, _prefix, version):
    return f"{getattr(connections['default'], 'tenant', 'nobody')}:{version}:{key}"


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("key_function", "is_in_background"), [(tenant_key, False), (lambda key, *_: key, True)])
def test_refresh_runs_in_the_background_only_with_the_callers_cache_keys(is_async, key_function, is_in_background):
    clock = ManualClock()
    threads = []

    def load():
        threads.append(threading.get_ident())
        return caches["default"].make_key("orders"), len(threads)

    options = {"ttl": 1, "stale": 600, "soft_timeout": GUARD_SECONDS}
    entry = {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "KEY_FUNCTION": key_function}
    with (
        override_settings(CACHES={"default": entry}),
        mock.patch.object(connections["default"], "tenant", "north", create=True),
        Cache(nodes=1, clock=clock) as cache,
    ):
        for count in 1, 2:
            if is_async:
                get_or_compute = async_to_sync(AsyncCache(cache).get_or_compute)
                result = get_or_compute("report", lambda: sync_to_async(load)(), **options)  # noqa: PLW0108 - no partial
            else:
                result = cache.get_or_compute("report", load, **options)
            assert result == (caches["default"].make_key("orders"), count)
            clock.advance(2)

    assert (threads[1] != threading.get_ident()) == is_in_background
