"""While the server is unreachable, sessions wait and then raise, and pages and computed results fall back."""

import contextlib
import threading

import django
import pytest
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import caches
from django.core.cache.utils import make_template_fragment_key
from django.http import HttpRequest, HttpResponse
from django.test import override_settings
from django.views.decorators.cache import cache_page

from distributed_consistent_cache import CacheError, NoLiveNodeError
from distributed_consistent_cache._backends import stalls as _stalls
from distributed_consistent_cache.contrib.django import Cache, Migration
from support import servers
from support.connecting import TIMEOUT_SECONDS
from support.helpers import wait_until
from support.styles import style_fixture  # noqa: F401 - a fixture

BACKEND = "distributed_consistent_cache.contrib.django.Cache"
# Beyond any test's time limit: a call that waits hangs.
FOREVER = 1e6


@pytest.fixture
def server():
    """The server of a site with the entries `default`, `sessions`, `raising` and `ignoring`."""
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()
    server = servers.Server()
    options = {
        "default": {},
        "sessions": {"near": None},
        "raising": {"IGNORE_EXCEPTIONS": False},
        "ignoring": {"IGNORE_EXCEPTIONS": True},
    }
    entries = {alias: {"BACKEND": BACKEND, "LOCATION": server.url, "OPTIONS": own} for alias, own in options.items()}
    engine = "django.contrib.sessions.backends.cache"
    with override_settings(CACHES=entries, SESSION_ENGINE=engine, SESSION_CACHE_ALIAS="sessions", ALLOWED_HOSTS=["*"]):
        yield server
    server.kill()


@pytest.fixture
def wait(monkeypatch):
    """`wait(0.1)` sets how many seconds a call waits at most for the server."""

    def set_limits(seconds):
        monkeypatch.setattr(_stalls, "_SESSION_SECONDS", seconds)
        monkeypatch.setattr(_stalls, "_CALL_SECONDS_MAX", seconds)

    return set_limits


def call(style, target, method, *args):
    return style.run(getattr(target, f"a{method}" if style.is_async else method)(*args))


def log_in():
    caches["sessions"].set("up", True)
    session = SessionStore()
    session["user"] = "ada"
    session.save()
    return session.session_key


def test_session_is_read_during_a_stall(server, style, wait):
    wait(60)
    session = SessionStore(log_in())
    server.stop()
    threading.Timer(1, server.resume).start()
    assert call(style, session, "load") == {"user": "ada"}


def test_session_that_cannot_be_read_raises_and_keeps_its_key(server, style, wait):
    key = log_in()
    wait(0.1)
    session = SessionStore(key)
    server.stop()
    with pytest.raises(CacheError):
        call(style, session, "get", "user")
    # Django deletes the cookie of an empty session.
    assert (session.session_key, session.is_empty()) == (key, False)
    server.resume()
    wait(60)
    assert call(style, session, "get", "user") == "ada"


def test_session_is_saved_during_a_stall(server, style, wait):
    wait(60)
    session = SessionStore(log_in())
    session["user"] += " lovelace"
    server.stop()
    threading.Timer(1, server.resume).start()
    call(style, session, "save")
    assert SessionStore(session.session_key)["user"] == "ada lovelace"


def test_absent_key_is_a_miss_without_a_wait(server, style, wait):
    wait(FOREVER)
    cache = caches["sessions"]
    cache.set_many({"deleted": 1, "present": 2})
    cache.delete("deleted")
    cache.set("expired", 1, 0.001)
    wait_until(lambda: not cache.has_key("expired"))
    assert [call(style, cache, "get", key, 5) for key in ("unset", "deleted", "expired")] == [5, 5, 5]
    assert call(style, cache, "get_many", ["unset", "deleted", "expired", "present"]) == {"present": 2}


@pytest.mark.parametrize("alias", ["sessions", "raising"])
def test_calls_of_a_strict_alias_raise_if_the_server_stays_down(server, style, wait, alias):
    wait(0.1)
    cache = caches[alias]
    server.kill()
    calls = [("get", "key"), ("get_many", ["key"]), ("has_key", "key"), ("touch", "key"), ("incr", "key")]
    calls += [("set", "key", 1), ("add", "key", 1), ("get_or_set", "key", 1), ("set_many", {"key": 1})]
    for method, *args in [*calls, ("delete", "key"), ("clear",)]:
        with pytest.raises(NoLiveNodeError):
            call(style, cache, method, *args)
    for method in (cache.ttl, cache.keys, cache.delete_pattern):
        with pytest.raises(CacheError):
            method("key")


@pytest.mark.parametrize("alias", ["default", "ignoring"])
def test_non_strict_alias_raises_in_an_outage_only_for_calls_of_the_session_engine(server, style, wait, alias):
    wait(0.1)
    cache = caches[alias]
    server.kill()
    assert call(style, cache, "get", "key", 5) == 5
    assert call(style, cache, "set", "django.contrib.sessions.cached_dbkey", 1) is False
    # The caller decides, not the name of the key.
    assert call(style, cache, "get", f"{SessionStore.cache_key_prefix}key") is None
    session = SessionStore("a-session-key")
    session._cache = cache
    session.cache_key_prefix = "own:"
    with pytest.raises(NoLiveNodeError) if alias == "default" else contextlib.nullcontext():
        call(style, session, "load")


@pytest.mark.parametrize("is_site_wide", [False, True])
def test_no_call_raises_with_ignore_exceptions(server, style, wait, is_site_wide):
    wait(0.1)
    with override_settings(DJANGO_REDIS_IGNORE_EXCEPTIONS=is_site_wide):
        cache = caches["sessions" if is_site_wide else "ignoring"]
        cache.set("key", 1)
        server.kill()

        for method in ("incr", "decr", "incr_version", "decr_version"):
            assert call(style, cache, method, "other") is None
        calls = [(method, "key") for method in ("get", "has_key", "touch", "delete")]
        calls += [("set", "key", 1), ("add", "key", 1), ("get_or_set", "key", 1), ("get_or_set", "key", int)]
        for method, *args in [
            *calls,
            ("get_many", ["key"]),
            ("set_many", {"key": 1}),
            ("delete_many", "k"),
            ("clear",),
        ]:
            call(style, cache, method, *args)

        for method in (cache.ttl, cache.pttl, cache.persist, cache.keys, cache.delete_pattern, cache.lock):
            method("key")
        for method in (cache.expire, cache.pexpire, cache.expire_at, cache.pexpire_at):
            assert not method("key", 4e12)


def test_incr_of_an_absent_key_raises_also_with_ignore_exceptions(server, style):
    for method in ("incr", "incr_version"):
        with pytest.raises(ValueError, match="not found"):
            call(style, caches["ignoring"], method, "absent")


def test_with_ignore_exceptions_a_session_whose_read_failed_has_no_data_and_is_not_saved(server, style, wait):
    key = log_in()
    wait(0.1)
    session = SessionStore(key)
    session._cache = Cache(server.url, {"OPTIONS": {"IGNORE_EXCEPTIONS": True, "near": None}})
    server.stop()
    assert call(style, session, "get", "user") is None
    assert (session.session_key, session.is_empty()) == (key, False)

    new_session = SessionStore()
    new_session._cache = session._cache
    call(style, new_session, "save")

    server.resume()
    wait(60)
    assert SessionStore(key)["user"] == "ada"
    session["theme"] = "dark"
    call(style, session, "save")
    assert SessionStore(key).load() == {"user": "ada"}


def test_session_is_empty_with_ignore_exceptions_during_a_migration(server, style, wait):
    wait(0.1)
    old = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": server.url}
    session = SessionStore("a-session-key")
    with override_settings(CACHES={"default": old, "old of sessions": old}):
        params = {"FROM": "old of sessions", "OPTIONS": {"IGNORE_EXCEPTIONS": True}}
        session._cache = migration = Migration(server.url, params)
    migration._old_store.set_switched(migration._prefix, is_switched=True)
    migration.set("up", True)

    server.kill()
    assert call(style, session, "get", "user") is None
    assert session.session_key == "a-session-key"


def test_creating_a_session_in_an_outage_fails_at_the_first_call(server, style, wait):
    wait(0.1)
    server.kill()
    session = SessionStore()
    with pytest.raises(NoLiveNodeError):
        call(style, session, "create")
    assert session._cache.failures.total() == 1


def test_creating_a_session_on_a_full_server_fails_at_the_first_call(server, wait):
    wait(FOREVER)
    session = SessionStore()
    session._cache = Cache(server.url, {"OPTIONS": {"timeout": TIMEOUT_SECONDS}})
    server.ask("CONFIG", "SET", "maxmemory-policy", "noeviction")
    server.ask("CONFIG", "SET", "maxmemory", 1)
    with pytest.raises(CacheError, match="no room"):
        session.create()


@pytest.mark.parametrize("alias", ["sessions", "raising"])
def test_pages_and_computed_results_fall_back_without_a_wait(server, style, wait, alias):
    wait(FOREVER)
    cache, request = caches[alias], HttpRequest()
    request.method, request.META["HTTP_HOST"] = "GET", "shop.example"
    server.kill()
    assert cache_page(60, cache=alias)(lambda _: HttpResponse("page"))(request).content == b"page"
    assert call(style, cache, "get", make_template_fragment_key("menu")) is None
    assert call(style, cache, "get_or_set", "key", lambda: 8) == 8
    assert cache.cache.memoize(ttl=60)(abs)(-3) == 3


def test_waiting_greenlet_lets_others_run(server, run_program):
    """The greenlet that ends the stall runs only if the waiting one yields. `time` is not patched."""
    program = f"""
        import logging, os, signal
        import gevent
        from distributed_consistent_cache.contrib.django import Cache

        logging.disable()
        cache = Cache({server.url!r}, {{"OPTIONS": {{"IGNORE_EXCEPTIONS": False, "near": None, "unsigned": True}}}})
        cache.set("key", "value")
        os.kill({server.process.pid}, signal.SIGSTOP)
        gevent.spawn_later(1, os.kill, {server.process.pid}, signal.SIGCONT)
        print(gevent.spawn(cache.get, "key").get())
    """
    assert run_program(program) == "value\n"
