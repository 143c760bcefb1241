"""The middleware with a failing app, a slow function and a bypassed cache."""

import asyncio
import time
from types import SimpleNamespace

import httpx
import pytest
from starlette.responses import Response

from distributed_consistent_cache import AsyncCache, Cache
from distributed_consistent_cache._compute import wait_limits
from distributed_consistent_cache.contrib import starlette
from support.helpers import wait_until_async


class Site:
    """An app whose page is the number of its call. `age` moves the middleware's clock."""

    def __init__(self, cache):
        self.cache = cache
        self.middleware = starlette.CacheMiddleware(self.app, cache)
        self.cache_control = "max-age=60, stale-if-error=600"
        self.status = 200
        self.calls = self.age = 0
        self.work = lambda: asyncio.sleep(0)

    async def app(self, scope, receive, send):
        self.calls += 1
        await self.work()
        if self.status is None:
            raise OSError("down")
        headers = {"Cache-Control": self.cache_control} if self.status == 200 else {}
        await Response(str(self.calls), self.status, headers)(scope, receive, send)

    def get(self, *paths, **options):
        async def main():
            transport = httpx.ASGITransport(self.middleware, raise_app_exceptions=False)
            async with httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1") as client:
                return await asyncio.gather(*(client.get(path, **options) for path in paths))

        return [response.text if response.is_success else response.status_code for response in asyncio.run(main())]


@pytest.fixture(params=["process", "server"])
def site(request, monkeypatch, connect, start_server):
    site = Site(Cache(nodes=1) if request.param == "process" else connect(start_server().url))
    clock = SimpleNamespace(time=lambda: time.time() + site.age, monotonic=time.monotonic)
    monkeypatch.setattr(starlette, "time", clock)
    return site


@pytest.mark.parametrize("status", [503, None])
def test_stale_page_is_served_on_an_error_only_within_stale_if_error(site, status):
    site.get("/")
    site.age = 100
    site.status = status
    assert site.get("/", "/") + site.get("/") == ["1"] * 3
    assert site.get("/", headers={"Cache-Control": "stale-if-error=5"}) == [status or 500]

    site.age = 700
    assert site.get("/") == [status or 500]


def test_concurrent_requests_for_a_stale_page_call_a_healthy_app_once(site):
    site.get("/")
    site.age = 100
    assert site.get(*["/"] * 10) + site.get("/") == ["2"] * 11


@pytest.mark.parametrize("why", ["invalidated", "must-revalidate", "not found"])
def test_stale_page_is_not_served_on_an_error_after_an_invalidation_a_404_or_must_revalidate(site, why):
    site.cache_control += ", must-revalidate" * (why == "must-revalidate")
    site.get("/")
    site.age = 100
    if why == "invalidated":
        site.work = lambda: AsyncCache(site.cache).clear_tag("/")
    elif why == "not found":
        site.status = 404
        assert site.get("/") == [404]

    site.status = 503
    assert site.get("/") == [503]


@pytest.mark.parametrize("headers", [{}, {"Cookie": "_ga=1"}, {"Range": "bytes=0-"}])
@pytest.mark.parametrize("status", [302, 403, 410, 451])
def test_stale_public_page_is_no_longer_served_on_errors_after_a_redirect_or_a_4xx(site, status, headers):
    site.cache_control += ", public"
    site.get("/")
    site.age = 100
    site.status = 503
    assert site.get("/") == ["1"]

    site.status = status
    assert site.get("/", headers=headers) == [status]
    site.status = 503
    assert site.get("/") == [503]


def test_stale_page_is_not_served_on_an_error_once_the_page_has_become_private(site):
    site.get("/")
    site.age = 100
    site.cache_control = "private"
    assert site.get("/") == ["2"]

    site.status = 503
    assert site.get("/") == [503]


@pytest.mark.parametrize(("status", "after_error"), [(410, 503), (404, 503), (403, "1"), (200, "1"), (429, "1")])
def test_response_to_a_logged_in_user_deletes_the_anonymous_page_only_if_the_url_is_gone(site, status, after_error):
    site.get("/")
    site.age = 100
    site.status = status
    site.get("/", headers={"Cookie": "session=ada"})

    site.status = 503
    assert site.get("/") == [after_error]


def test_page_with_max_age_0_and_stale_if_error_is_served_only_on_errors(site):
    site.cache_control = "max-age=0, stale-if-error=600"
    assert site.get("/") + site.get("/") + site.get("/") == ["1", "2", "3"]

    site.status = 503
    assert site.get("/") == ["3"]
    site.status = 404
    assert site.get("/") == [404]
    site.status = 503
    assert site.get("/") == [503]


@pytest.mark.parametrize("directives", ["max-age=0, must-revalidate", "max-age=0, private", "public"])
def test_stale_if_error_alone_does_not_make_a_response_cacheable(site, directives):
    site.cache_control = f"{directives}, stale-if-error=600"
    site.get("/")

    site.status = 503
    assert site.get("/") == [503]


def test_concurrent_pages_share_one_call_of_a_slow_memoized_function(site, monkeypatch):
    monkeypatch.setattr(wait_limits, "_HOLDER_SECONDS", 0)
    calls = []

    @site.cache.memoize(ttl=60)
    async def query():
        calls.append(1)
        await wait_until_async(lambda: site.cache.stats().compute_waits >= 2)

    site.work = query
    assert site.get("/a", "/b", "/c") == ["3"] * 3
    assert calls == [1]


def test_bypass_neither_reads_nor_stores_pages(site):
    site.get("/")
    with site.cache.bypass():
        assert site.get("/") == ["2"]
    assert site.get("/") == ["1"]
