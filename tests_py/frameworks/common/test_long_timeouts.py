"""In every framework backend, a timeout of centuries means no expiry."""

import asyncio
import sys
import uuid
from datetime import UTC, datetime, timedelta

import django
import pytest
from celery import Celery
from django.conf import settings

from distributed_consistent_cache import Cache
from distributed_consistent_cache.contrib import cachelib, celery, dogpile
from distributed_consistent_cache.contrib import django as django_backend
from distributed_consistent_cache.contrib.starlette import CacheMiddleware
from support import servers
from support.connecting import TIMEOUT_SECONDS

CENTURY = 100 * 365 * 86_400
centuries = pytest.mark.parametrize("timeout", [CENTURY + 1, 9_999_999_999, sys.maxsize, 10**30, timedelta.max])


@pytest.fixture(scope="module", autouse=True)
def _settings():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


@pytest.fixture
def url():
    return servers.three()[0].url


@pytest.fixture
def options():
    return {"prefix": f"{uuid.uuid4().hex}:", "timeout": TIMEOUT_SECONDS}


@pytest.fixture
def backend(url, options):
    backend = django_backend.Cache(url, {"OPTIONS": options, "TIMEOUT": 9_999_999_999})
    with backend.cache:
        yield backend


@centuries
def test_django_stores_without_expiry(backend, timeout):
    assert backend.set("set", 1, timeout)
    assert backend.add("add", 1, timeout)
    assert asyncio.run(backend.aset("aset", 1, timeout))
    assert backend.set_many({"many": 1}, timeout) == []
    assert backend.get_or_set("constant", 1, timeout) == backend.get_or_set("callable", lambda: 1, timeout) == 1
    assert asyncio.run(backend.aget_or_set("awaited", lambda: 1, timeout)) == 1
    backend.set_many({"touch": 1, "expire": 1}, 60)
    assert backend.touch("touch", timeout)
    assert backend.expire("expire", timeout)
    assert [backend.ttl(key) for key in backend.keys("*")] == [None] * 9


def test_django_takes_a_default_timeout_and_dates_that_are_centuries_away(backend):
    backend.set("default", 1)
    backend.set_many({"date": 1, "ms": 1}, 60)
    assert backend.expire_at("date", datetime(9999, 1, 1, tzinfo=UTC))
    assert backend.pexpire("ms", sys.maxsize)
    assert [backend.ttl(key) for key in ("default", "date", "ms")] == [None] * 3


def test_timeout_of_exactly_one_century_is_kept_as_a_ttl(backend):
    backend.set("key", 1, CENTURY)
    assert backend.ttl("key") == pytest.approx(CENTURY, abs=3600)


def test_a_lock_is_taken_and_extended_for_centuries(backend):
    with backend.lock("long", timeout=9_999_999_999) as long, backend.lock("short", timeout=60) as short:
        assert (long.extend(10), long.reacquire(), short.extend(9_999_999_999)) == (True, True, True)
        assert (backend.ttl("long"), backend.ttl("short")) == (None, None)


@centuries
def test_cachelib_stores_without_expiry(url, options, timeout):
    backend = cachelib.Cache(url, default_timeout=9_999_999_999, **options)
    with backend.cache as cache:
        assert (backend.set("a", 1, timeout), backend.add("b", 1, timeout)) == (True, True)
        assert (backend.set_many({"c": 1}, timeout), backend.inc("d")) == (["c"], 1)
        assert [cache.ttl(key) for key in "abcd"] == [None] * 4


@centuries
def test_celery_keeps_results_and_chords_without_expiry(url, options, timeout):
    app = Celery(set_as_current=False)
    app.conf.update(result_expires=timeout, cache_backend_options=options)
    backend = celery.Backend(app, url)
    with backend.cache as cache:
        backend.store_result("task", 1, "SUCCESS")
        backend.set_chord_size("group", 2)
        cache.put("touched", 1, ttl=60)
        backend.expire("touched", backend.expires)
        assert [cache.ttl(key) for key in cache] == [None] * 3


@centuries
def test_dogpile_takes_a_default_ttl_and_a_lock_timeout_of_centuries(url, options, timeout):
    backend = dogpile.Backend({"location": url, "default_ttl": timeout, "lock_timeout": timeout, **options})
    with backend.cache as cache:
        mutex = backend.get_mutex("key")
        assert (mutex.acquire(), mutex.acquire(wait=False)) == (True, False)
        backend.set_serialized("key", b"value")
        mutex.release()
        assert (cache.ttl("key"), backend.failures) == (None, {})


@pytest.mark.parametrize(
    "header", [(b"cache-control", b"max-age=99999999999"), (b"expires", b"Fri, 31 Dec 9999 23:59:59 GMT")]
)
def test_the_middleware_stores_a_page_that_is_fresh_for_centuries(header):
    calls, scope = [], {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}

    async def app(scope, _, send):
        calls.append(scope)
        await send({"type": "http.response.start", "status": 200, "headers": [header, (b"content-length", b"1")]})
        await send({"type": "http.response.body", "body": b"a"})

    async def request_twice(middleware):
        for _ in range(2):
            await middleware(scope, asyncio.Queue().get, asyncio.Queue().put)

    with Cache(nodes=1) as cache:
        asyncio.run(request_twice(CacheMiddleware(app, cache)))
    assert len(calls) == 1
