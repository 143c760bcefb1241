"""In an outage, no write of an edit is dropped silently, and no session is ended."""

import contextlib
import time

import django
import flask
import flask_session
import pytest
from django.conf import settings
from django.core.signals import request_finished, request_started
from dogpile.cache import make_region
from dogpile.cache.api import NO_VALUE

from distributed_consistent_cache import CacheError, NoLiveNodeError
from distributed_consistent_cache._backends import stalls as _stalls
from distributed_consistent_cache.contrib import cachelib
from distributed_consistent_cache.contrib.django import Cache
from distributed_consistent_cache.testing import failing
from support.connecting import TIMEOUT_SECONDS
from support.styles import style_fixture  # noqa: F401 - a fixture


@pytest.fixture(autouse=True)
def _django():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


@contextlib.contextmanager
def django_request(method):
    request_started.send(None, environ={"REQUEST_METHOD": method})
    try:
        yield
    finally:
        request_finished.send(None)


def flask_request(method):
    return flask.Flask(__name__).test_request_context(method=method)


def django_backend(url, **options):
    return Cache(url, {"OPTIONS": {"timeout": TIMEOUT_SECONDS, **options}})


def flask_backend(url, **options):
    return cachelib.Cache(url, key_prefix="site", timeout=TIMEOUT_SECONDS, **options)


each_framework = pytest.mark.parametrize(
    ("backend", "in_request"),
    [(django_backend, django_request), (flask_backend, flask_request)],
    ids=["django", "flask"],
)


@each_framework
@pytest.mark.parametrize("method", ["POST", "DELETE"])
def test_set_after_a_failed_read_raises_in_a_request_that_changes_data(start_server, backend, in_request, method):
    cache = backend(start_server().url)
    cache.set("version", 7)

    with failing(cache.cache), in_request(method):
        assert cache.get("version") is None
        for write in (lambda: cache.set("version", 8), lambda: cache.set_many({"version": 8, "other": 1})):
            with pytest.raises(NoLiveNodeError):
                write()
        with pytest.raises(NoLiveNodeError):
            cache.add("new", 1)
    assert cache.get("version") == 7


@each_framework
@pytest.mark.parametrize(("method", "options"), [("GET", {}), ("POST", {"ignore_exceptions": True})])
def test_write_in_an_outage_returns_false_in_a_get_request_or_with_ignore_exceptions(
    start_server, backend, in_request, method, options
):
    cache = backend(start_server().url, **options)
    with failing(cache.cache), in_request(method):
        assert (cache.get("key"), cache.set("key", 1), cache.add("new", 1)) == (None, False, False)


@each_framework
def test_post_request_in_an_outage_retries_a_delete_and_skips_a_page_without_raising(start_server, backend, in_request):
    cache = backend(start_server().url)
    cache.set("key", 1)
    page = "template.cache.menu" if backend is django_backend else "_template_fragment_cache_menu"

    with failing(cache.cache), in_request("POST"):
        assert (cache.delete("key"), cache.set(page, 1)) == (False, False)
    assert cache.cache.wait_for_invalidations(60)
    assert cache.get("key") is None


@pytest.mark.parametrize("servers", [1, 3], ids=["single", "fleet"])
def test_django_writes_raise_in_an_outage_only_in_a_request_that_changes_data(start_server, style, servers):
    cache = django_backend([start_server().url for _ in range(servers)])
    cache.set("key", 1)
    calls = [("set", "key", 2), ("add", "new", 1), ("incr", "key"), ("touch", "key"), ("incr_version", "key")]

    with failing(cache.cache):
        with django_request("POST"):
            for name, *args in calls:
                with pytest.raises(NoLiveNodeError):
                    style.run(getattr(cache, f"a{name}" if style.is_async else name)(*args))
            with pytest.raises(CacheError):
                cache.delete_pattern("*")
        assert cache.set("key", 2) is False


def test_set_in_a_post_raises_after_a_failed_read_even_if_the_outage_has_ended(start_server, monkeypatch):
    monkeypatch.setattr(_stalls, "_REACTION_US", 60_000_000)
    cache = Cache(start_server().url, {})
    cache.set("version", 7)

    with django_request("POST"):
        with failing(cache.cache):
            assert cache.get("version") is None
        with pytest.raises(NoLiveNodeError, match="false miss"):
            cache.set("version", 8)


SITE = """
import asyncio, logging
import django, httpx
from django.conf import settings

logging.disable()
entry = {{"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "LOCATION": {url!r}}}
settings.configure(
    SECRET_KEY="of tests", ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], INSTALLED_APPS=["django.contrib.sessions"],
    CACHES={{"default": entry | {{"OPTIONS": {{"timeout": 20}}}}}},
    DATABASES={{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}}},
)
django.setup()
from django.core.cache import cache
from django.core.signals import request_started
from distributed_consistent_cache.testing import failing
"""


@pytest.mark.parametrize("interface", ["wsgi", "asgi"])
def test_failed_set_fails_a_post_but_no_get_even_in_djangos_first_request(socket_folder, run_program, interface):
    program = SITE.format(url=f"unix://{socket_folder}/absent")
    program += f"""
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.test import Client
from django.urls import path

urlpatterns = [path("", lambda request: HttpResponse(cache.set("key", 1)))]

def wsgi(method):
    return Client(raise_request_exception=False).generic(method, "/")

def asgi(method):
    client = httpx.AsyncClient(transport=httpx.ASGITransport(get_asgi_application()))
    return asyncio.run(client.request(method, "http://testserver/"))

print(*({interface}(method).status_code for method in ("POST", "GET", "PUT")))
"""
    assert run_program(program) == "500 200 500\n"


def test_cached_db_session_is_saved_in_an_outage_and_the_older_one_does_not_return(start_server, run_program):
    program = SITE.format(url=start_server().url)
    program += """
from django.contrib.sessions.backends.cached_db import SessionStore
from django.core.management import call_command

call_command("migrate", verbosity=0)
session = SessionStore()
session["cart"] = 1
session.save()

with failing(cache.cache):
    request_started.send(None, environ={"REQUEST_METHOD": "POST"})
    session = SessionStore(session.session_key)
    session["cart"] += 1
    session.save()

assert cache.cache.wait_for_invalidations(60)
print(SessionStore(session.session_key)["cart"])
"""
    assert run_program(program) == "2\n"


def flask_site(cache):
    app = flask.Flask(__name__)
    app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=cache)
    flask_session.Session(app)

    @app.get("/")
    def visits():
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return str(flask.session["visits"])

    return app.test_client()


@pytest.mark.parametrize(("options", "status"), [({}, 500), ({"ignore_exceptions": True}, 200)])
def test_flask_session_whose_read_failed_is_not_replaced(start_server, options, status):
    cache = flask_backend(start_server().url, **options)
    browser = flask_site(cache)
    assert browser.get("/").text == "1"

    with failing(cache.cache):
        response = browser.get("/")
    assert (response.status_code, response.headers.get("Set-Cookie")) == (status, None)
    assert browser.get("/").text == "2"


@pytest.mark.timing
def test_only_the_first_seconds_of_an_outage_make_sessions_wait(start_server):
    from django.contrib.sessions.backends.cache import SessionStore

    server = start_server()
    browser = flask_site(cachelib.Cache(server.url))
    assert browser.get("/").text == "1"
    session = SessionStore("a-session-key")
    session._cache = Cache(server.url, {})
    assert session._cache.set("up", 1)

    server.kill()
    began = time.monotonic()
    for _ in range(3):
        assert browser.get("/").status_code == 500
        with pytest.raises(NoLiveNodeError):
            session.load()
    assert 7.5 < time.monotonic() - began < 11


def test_dogpile_deletes_a_value_that_an_explicit_set_could_not_replace(start_server):
    arguments = {"location": start_server().url, "timeout": TIMEOUT_SECONDS}
    region = make_region().configure("distributed_consistent_cache", arguments=arguments)
    region.set_multi(dict.fromkeys(["edited", "bulk", "read"], "old"))

    with failing(region.backend.cache):
        assert region.get_multi(["edited", "bulk"]) == [NO_VALUE] * 2
        region.set("edited", "new")
        region.set_multi({"bulk": "new"})
        assert region.get_or_create("read", lambda: "computed") == "computed"

    assert region.backend.cache.wait_for_invalidations(60)
    assert region.get_multi(["edited", "bulk", "read"]) == [NO_VALUE, NO_VALUE, "old"]
