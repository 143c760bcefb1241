"""A small site in each framework. Each runs in its own process, because the hooks stay installed."""

import asyncio
import os

from distributed_consistent_cache import Cache
from support.helpers import wait_until


def check(page, cache, writer, *, is_fresh):
    """page: makes a request, and returns the value of "count" as text."""
    wait_until(lambda: cache.stats().near.hears_all)

    def is_old(write, expected):
        page()
        page()
        write()
        return page() != str(expected)

    def has_old_page():
        return is_old(lambda: writer.set("count", 1), 1) | is_old(writer.clear, None)

    if is_fresh:
        assert not any(has_old_page() for _ in range(4))
    else:
        wait_until(has_old_page)


def asgi_page(app):
    import httpx

    async def request():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
            return (await client.get("http://testserver/")).text

    return asyncio.run(request())


urlpatterns = []


def django_site(url, options, *, is_fresh):
    import contextvars

    from django.conf import settings
    from django.core.asgi import get_asgi_application
    from django.core.cache import cache, caches
    from django.http import HttpResponse
    from django.test import Client
    from django.urls import path

    entry = {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "LOCATION": url}
    entries = {
        "default": entry | {"OPTIONS": options | ({} if is_fresh else {"FRESH_REQUESTS": "False"})},
        "writer": entry | {"OPTIONS": options | {"near": None}},
    }
    settings.configure(SECRET_KEY="of tests", ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], CACHES=entries)
    app = get_asgi_application()

    def view(request):
        cache.get("another key")
        return HttpResponse(str(cache.get("count")))

    async def async_view(request):
        await cache.aget("another key")
        return HttpResponse(str(await cache.aget("count")))

    def wsgi_page():
        # As under a server that starts a thread or a greenlet for each request.
        return contextvars.Context().run(Client().get, "/").content.decode()

    def job():
        response = view(None)
        cache.close()
        return response.content.decode()

    for handler in (view, async_view):
        urlpatterns[:] = [path("", handler)]
        for page in (wsgi_page, lambda: asgi_page(app)):
            check(page, cache.cache, caches["writer"], is_fresh=is_fresh)
    check(job, cache.cache, caches["writer"], is_fresh=is_fresh)


def sessions_outside_a_request(url, options):
    """As Channels reads them."""
    import django
    from django.conf import settings

    entry = {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "LOCATION": url}
    settings.configure(
        SECRET_KEY="of tests",
        CACHES={"default": entry | {"OPTIONS": options}, "writer": entry | {"OPTIONS": options | {"near": None}}},
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        INSTALLED_APPS=["django.contrib.sessions"],
    )
    django.setup()
    from django.contrib.sessions.backends import cache, cached_db
    from django.core.cache import caches

    wait_until(lambda: caches["default"].cache.stats().near.hears_all)
    for engine in (cache, cached_db):
        session = engine.SessionStore("a-session-key")
        for load in (session.load, lambda session=session: asyncio.run(session.aload())):
            for number in range(5):
                caches["writer"].set(session.cache_key, {"number": number})
                assert [load(), load()] == [{"number": number}] * 2


def flask_site(url, options, *, is_fresh):
    import flask
    import flask_caching

    from distributed_consistent_cache.contrib import cachelib

    app = flask.Flask(__name__)
    config = {
        "CACHE_TYPE": "distributed_consistent_cache.contrib.flask.cache",
        "CACHE_ARGS": [url],
        "CACHE_OPTIONS": options | ({} if is_fresh else {"fresh_requests": False}),
    }
    backend = flask_caching.Cache(app, config=config).cache

    # Flask reads the session before it sends `request_started`.
    class Sessions(flask.sessions.SecureCookieSessionInterface):
        def open_session(self, app, request):
            return self.session_class({key: backend.get(key) for key in ("another key", "count")})

    app.session_interface = Sessions()
    app.add_url_rule("/", view_func=lambda: str(flask.session["count"]))
    writer = cachelib.Cache(url, key_prefix="flask_cache_", near=None, **options)
    check(lambda: app.test_client().get("/").text, backend.cache, writer, is_fresh=is_fresh)


def asgi_site(url, options, *, is_fresh):
    from starlette.responses import Response

    from distributed_consistent_cache.contrib.starlette import CacheMiddleware

    cache = Cache.connect(url, **options)

    async def app(scope, receive, send):
        await Response(str(cache.get_value("count")))(scope, receive, send)

    site = CacheMiddleware(app, cache) if is_fresh else CacheMiddleware(app, cache, fresh_requests=False)
    check(lambda: asgi_page(site), cache, Cache.connect(url, near=None, **options), is_fresh=is_fresh)


def _requests(reader, writer, key):
    for number in range(5):
        writer.set(key, number)
        with reader.fresh():
            assert [reader.get_value(name) for name in ("another key", key)] == [None, number]


def greenlets(url, options):
    import gevent

    reader = Cache.connect(url, **options)
    writer = Cache.connect(url, near=None, **options)
    wait_until(lambda: reader.stats().near.hears_all)
    gevent.joinall([gevent.spawn(_requests, reader, writer, f"key:{n}") for n in range(8)], raise_error=True)


def forked_worker(url, options):
    reader = Cache.connect(url, **options)
    writer = Cache.connect(url, near=None, **options)
    wait_until(lambda: reader.stats().near.hears_all)
    _requests(reader, writer, "key")

    if os.fork() == 0:
        _requests(reader, writer, "key")
        wait_until(lambda: reader.stats().near.hears_all)
    else:
        assert os.wait()[1] == 0
    _requests(reader, writer, "key")
