"""A site's key function, overrides and patches are called as on Django's backends, and in the same thread."""

import asyncio
import codecs
import functools
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import django
import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.cache import caches
from django.core.cache.backends.base import BaseCache
from django.core.cache.backends.redis import RedisCache, RedisSerializer
from django.core.exceptions import ImproperlyConfigured
from django.core.handlers.asgi import ASGIHandler
from django.db import connection
from django.http import HttpResponse
from django.test import Client, override_settings
from django.urls import path
from django.utils.functional import lazy

from distributed_consistent_cache.contrib.django import Cache, Migration
from support import outside, servers
from support.connecting import TIMEOUT_SECONDS
from support.helpers import code_called, wait_until
from support.styles import style_fixture  # noqa: F401 - a fixture

CALLS = {
    "get": ("key",),
    "set": ("key", 2),
    "add": ("new", 2),
    "touch": ("key", 60),
    "delete": ("key",),
    "has_key": ("key",),
    "incr": ("key",),
    "decr": ("key",),
    "incr_version": ("key",),
    "decr_version": ("key",),
    "get_or_set": ("new", int),
    "get_many": (["key"],),
    "set_many": ({"key": 2},),
    "delete_many": (["key"],),
}
KEY_METHODS = ["make_key", "validate_key", "make_and_validate_key"]


@pytest.fixture(scope="module", autouse=True)
def _settings():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


@pytest.fixture(params=["process", pytest.param("server", marks=outside.needs("server"))])
def entry(request):
    name = uuid.uuid4().hex
    if request.param == "process":
        return {"LOCATION": name}
    return {"LOCATION": servers.three()[0].url, "OPTIONS": {"prefix": f"{name}:", "timeout": TIMEOUT_SECONDS}}


def backend(cls=Cache, **params):
    return cls(params.get("LOCATION", uuid.uuid4().hex), params)


def call(style, cache, method, *args):
    return style.run(getattr(cache, f"a{method}" if style.is_async else method)(*args))


def awaited(cache, method, *args):
    """Await a method as an async view under WSGI does. This thread is then the request's."""
    return async_to_sync(getattr(cache, f"a{method}"))(*args)


class Proxy:
    """Like wrapt's wrappers, it has the attributes of the method that it wraps."""

    def __init__(self, method, wrapper):
        self._method = method
        self._wrapper = wrapper

    def __getattr__(self, name):
        return getattr(self._method, name)

    def __call__(self, *args, **kwargs):
        return self._wrapper(self._method.__self__, *args, **kwargs)


def spied(how, name, monkeypatch):
    """Return a backend with the key "key", and the threads in which this method is called."""
    threads = []
    original = getattr(Cache, name)

    @functools.wraps(original)
    def spy(*args, **kwargs):
        threads.append(threading.get_ident())
        return original(*args, **kwargs)

    cache = backend(type("Own", (Cache,), {name: spy}) if how == "subclass" else Cache)
    awaited(cache, "set", "key", 1)
    if how == "class":
        monkeypatch.setattr(Cache, name, spy)
    elif how == "instance":
        setattr(cache, name, functools.partial(spy, cache))
    elif how == "proxy":
        setattr(cache, name, Proxy(getattr(cache, name), spy))
    threads.clear()
    return cache, threads


HOW = pytest.mark.parametrize("how", ["subclass", "class", "instance", "proxy"])


@HOW
@pytest.mark.parametrize("name", KEY_METHODS)
def test_key_method_runs_in_the_requests_thread_for_every_call(how, name, monkeypatch):
    cache, threads = spied(how, name, monkeypatch)
    for method, args in CALLS.items():
        for run in getattr(cache, method), functools.partial(awaited, cache, method):
            cache.set("key", 1)
            threads.clear()
            run(*args)
            assert set(threads) == {threading.get_ident()}, method


@HOW
@pytest.mark.parametrize("name", sorted({*CALLS, "clear"} - {"decr", "decr_version", "get_or_set"}))
def test_async_method_calls_the_override_of_its_sync_form_once(how, name, monkeypatch):
    cache, threads = spied(how, name, monkeypatch)
    awaited(cache, name, *CALLS.get(name, ()))
    assert threads == [threading.get_ident()]


def tenant():
    return getattr(connection, "tenant", "nobody")


def tenant_key(key, _prefix, version):
    return f"{tenant()}:{version}:{key}"


class PrefixProperty(Cache):
    key_prefix = property(lambda _: tenant(), lambda *_: None)


class VersionProperty(Cache):
    version = property(lambda _: len(tenant()), lambda *_: None)


class OwnKeys(Cache):
    def make_key(self, key, version=None):
        return super().make_key(f"{tenant()}:{key}", version)


@pytest.fixture
def become():
    yield functools.partial(setattr, connection, "tenant")
    del connection.tenant


@pytest.mark.parametrize("way", ["function", "lazy prefix", "prefix", "version", "make_key", "Django's make_key"])
def test_async_calls_use_the_tenant_of_the_requests_thread(entry, become, way, monkeypatch):
    params = {"function": {"KEY_FUNCTION": tenant_key}, "lazy prefix": {"KEY_PREFIX": lazy(tenant, str)()}}.get(way, {})
    cls = {"prefix": PrefixProperty, "version": VersionProperty, "make_key": OwnKeys}.get(way, Cache)
    cache = backend(cls, **entry, **params)
    if way == "Django's make_key":
        monkeypatch.setattr(BaseCache, "make_key", lambda _, key, version=None: tenant_key(key, "", version or 1))

    for name in "north", "up":
        become(name)
        awaited(cache, "set", "set", name)
        awaited(cache, "add", "added", name)
        awaited(cache, "set_many", {"many": name})
        assert awaited(cache, "get_or_set", "computed", functools.partial(str, name)) == name

    for name in "north", "up":
        become(name)
        expected = dict.fromkeys(["set", "added", "many", "computed"], name)
        assert cache.get_many(expected) == awaited(cache, "get_many", list(expected)) == expected
        assert awaited(cache, "get", "set") == name


def test_lazy_keys_are_evaluated_in_the_requests_thread(become):
    cache = backend()
    become("north")
    awaited(cache, "set", lazy(tenant, str)(), 1)
    assert awaited(cache, "get_many", (tenant() for _ in "1")) == {"north": 1}


def test_sites_serializer_runs_in_the_requests_thread(become):
    class Stamping(RedisSerializer):
        def dumps(self, obj):
            return super().dumps((tenant(), obj))

    cache = backend(OPTIONS={"serializer": Stamping})
    become("north")
    awaited(cache, "set", "set", 1)
    assert cache.get("set") == awaited(cache, "get_or_set", "computed", lambda: 1) == ("north", 1)


def test_patterns_match_only_the_current_tenants_keys_if_make_key_is_overridden(entry, become):
    cache = backend(OwnKeys, **entry)
    for name in "north", "south":
        become(name)
        cache.set("order", name)

    assert (cache.keys("*"), cache.delete_pattern("*")) == (["order"], 1)
    become("north")
    assert cache.get("order") == "north"


class Encoding(Cache):
    def get(self, key, default=None, version=None):
        stored = super().get(f"own:{key}", None, version)
        return default if stored is None else codecs.decode(stored, "rot13")

    def set(self, key, value, *args, **kwargs):
        return super().set(f"own:{key}", codecs.encode(value, "rot13"), *args, **kwargs)

    def add(self, key, value, *args, **kwargs):
        return super().add(f"own:{key}", codecs.encode(value, "rot13"), *args, **kwargs)

    def delete(self, key, version=None):
        return super().delete(f"own:{key}", version)


def test_get_or_set_and_incr_version_use_get_set_and_add(entry, style):
    cache = backend(Encoding, **entry)
    cache.set("set", "tea")
    assert [call(style, cache, "get_or_set", key, lambda: "tea") for key in ("set", "new")] == ["tea", "tea"]
    assert call(style, cache, "incr_version", "new") == 2
    assert (cache.get("new"), cache.get("new", version=2)) == (None, "tea")


def test_in_process_batches_call_overridden_single_key_methods_as_locmem_does(style):
    cache = backend(Encoding)
    assert call(style, cache, "set_many", {"a": "tea", "b": "tea"}) == []
    assert call(style, cache, "delete_many", ["b"]) == 1
    assert call(style, cache, "get_many", ["a", "b"]) == {"a": cache.get("a")} == {"a": "tea"}


def watched(cache, *names):
    for name in names:
        setattr(cache, name, mock.Mock(wraps=getattr(cache, name)))
    return cache


def test_instrumented_incr_version_keeps_the_ttl(entry):
    cache = watched(backend(**entry), "get", "set")
    cache.set("key", 1, None)
    assert cache.ttl("key", cache.incr_version("key")) is None


def test_get_or_set_computes_if_a_mocked_get_always_misses(style):
    cache = backend()
    cache.set("key", "stored")
    cache.get = lambda _key, default=None, version=None: default
    assert call(style, cache, "get_or_set", "key", lambda: "computed") == "computed"


@pytest.mark.parametrize("more", [(), ("add",)], ids=["Sentry", "Datadog"])
def test_get_or_set_keeps_its_stampede_protection_when_instrumented(entry, more):
    cache = watched(backend(**entry), "get", "set", "get_many", "set_many", *more)
    runs = []

    def compute():
        runs.append(1)
        wait_until(lambda: cache.get.call_count >= 4)
        return "rows"

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda _: cache.get_or_set("key", compute), range(4))) == ["rows"] * 4
    assert runs == [1]


@pytest.mark.parametrize("was_cached", [False, True])
@pytest.mark.parametrize("patched", ["get", "add", "get_or_set"])
def test_result_is_invalidated_with_a_nested_get_or_set_even_if_backend_methods_are_patched(
    entry, style, patched, was_cached
):
    cache = watched(backend(**entry), patched)
    if was_cached:
        cache.set("price", 3)

    def page():
        return awaited(cache, "get_or_set", "price", int) if style.is_async else cache.get_or_set("price", int)

    for _ in range(2):
        cache.cache.get_or_compute(cache.make_key("page"), page, ttl=60)
    assert cache.has_key("page")
    cache.delete("price")
    assert not cache.has_key("page")


class Wrapping(Cache):
    """Stores each value in a list, with half its timeout."""

    def get(self, key, default=None, version=None):
        return super().get(key, [default], version)[0]

    def add(self, key, value, timeout=None, version=None):
        return super().add(key, [value], timeout / 2, version)


WITH_OWN_CODE = {
    "patched add": lambda entry: watched(backend(**entry), "get", "add"),
    "own add": lambda entry: backend(Wrapping, **entry),
    "prefix property": lambda entry: backend(PrefixProperty, **entry),
}


@pytest.mark.parametrize("make", WITH_OWN_CODE.values(), ids=WITH_OWN_CODE)
def test_outer_get_or_set_is_invalidated_with_a_nested_one_on_a_customized_backend(entry, style, make):
    cache = make(entry)
    assert call(style, cache, "get_or_set", "page", lambda: cache.get_or_set("price", lambda: 3, 60), 60) == 3
    assert cache.get("page") == 3
    cache.delete("price")
    assert cache.get("page") is None


@pytest.mark.parametrize("make", WITH_OWN_CODE.values(), ids=WITH_OWN_CODE)
def test_overridden_backend_stores_no_get_or_set_result_whose_key_was_deleted_meanwhile(entry, style, make):
    cache = make(entry)

    def count():
        with ThreadPoolExecutor(1) as editor:
            editor.submit(cache.delete, "count").result()
        return 7

    assert call(style, cache, "get_or_set", "count", count, 60) == 7
    assert cache.get("count") is None


def test_get_or_set_stores_the_value_and_timeout_of_an_overridden_add(entry, style):
    cache = backend(Wrapping, **entry)
    assert call(style, cache, "get_or_set", "key", lambda: "tea", 1000) == "tea"
    assert Cache.get(cache, "key") == ["tea"]
    assert 400 < cache.ttl("key") <= 500


def test_get_or_set_stores_nothing_if_a_mocked_add_does_not(entry, style):
    cache = backend(**entry)
    cache.add = mock.Mock(return_value=False)
    assert call(style, cache, "get_or_set", "key", lambda: "tea") == "tea"
    assert (cache.add.call_count, cache.get("key")) == (1, None)


@pytest.mark.parametrize("patched", ["get", "add", "get_or_set", "make_key"])
def test_patched_aget_or_set_awaits_its_default(patched):
    cache = watched(backend(), patched)
    assert awaited(cache, "get_or_set", "key", lambda: asyncio.sleep(0, "rows")) == cache.get("key") == "rows"


def test_set_in_a_thread_still_loses_to_a_delete_since_its_miss(entry):
    cache = backend(KEY_FUNCTION=tenant_key, **entry)

    async def view():
        assert await cache.aget("key") is None
        editor = threading.Thread(target=cache.delete, args=["key"])
        editor.start()
        editor.join()
        return await cache.aset("key", "outdated")

    assert async_to_sync(view)() is False


@pytest.mark.parametrize("cls", [Cache, type("Empty", (Cache,), {})])
def test_async_calls_use_no_thread_if_the_site_overrides_nothing(cls):
    cache = backend(cls, KEY_PREFIX="shop", VERSION=3)

    async def view():
        for method, args in CALLS.items():
            await cache.aset("key", 1)
            await getattr(cache, f"a{method}")(*args)

    assert "in_thread" not in {code.co_name for code in code_called(lambda: asyncio.run(view()))}


# ---- a site with two tenants


def choose_tenant(get_response):
    def handle(request):
        connection.tenant = request.get_host()
        return get_response(request)

    return handle


async def orders(request):
    cache = caches["default"]
    own = request.get_host()
    if await cache.aget("orders") is None:
        await cache.aset("orders", own)
    await cache.aadd("added", own)
    seen = {await cache.aget_or_set("computed", lambda: asyncio.sleep(0, own))}
    seen |= set((await cache.aget_many(["orders", "added"])).values())
    return HttpResponse(" ".join(seen))


urlpatterns = [path("", orders)]
HOSTS = ["north.test", "south.test"] * 20


async def asgi_get(application, host):
    messages = asyncio.Queue()
    messages.put_nowait({"type": "http.request"})
    sent = asyncio.Queue()
    scope = {"type": "http", "method": "GET", "path": "/", "headers": [(b"host", host.encode())]}
    await application(scope, messages.get, sent.put)
    assert sent.get_nowait()["status"] == 200
    return sent.get_nowait()["body"].decode()


@pytest.mark.parametrize("interface", ["ASGI", "WSGI"])
def test_concurrent_async_requests_never_read_another_tenants_entry(entry, interface):
    async def visit_all():
        application = ASGIHandler()
        return await asyncio.gather(*(asgi_get(application, host) for host in HOSTS))

    site = {"ROOT_URLCONF": __name__, "ALLOWED_HOSTS": ["*"], "MIDDLEWARE": [f"{__name__}.choose_tenant"]}
    entry |= {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "KEY_FUNCTION": tenant_key}
    with override_settings(CACHES={"default": entry}, **site), ThreadPoolExecutor(8) as pool:
        if interface == "ASGI":
            pages = asyncio.run(visit_all())
        else:
            pages = list(pool.map(lambda host: Client().get("/", HTTP_HOST=host).content.decode(), HOSTS))
    assert pages == HOSTS


# ---- during a migration


class OwnMigration(Migration):
    def make_key(self, key, version=None):
        return super().make_key(f"{tenant()}:{key}", version)


class OwnRedis(RedisCache):
    def make_key(self, key, version=None):
        return super().make_key(f"{tenant()}:{key}", version)


class PrefixRedis(RedisCache):
    key_prefix = property(lambda self: self.site + tenant(), lambda self, site: setattr(self, "site", site))


@pytest.fixture
def migration():
    def open_migration(new, old):
        url = servers.three()[0].url
        options = {"prefix": f"{uuid.uuid4().hex}:", "timeout": TIMEOUT_SECONDS}
        entry = {"LOCATION": url, "KEY_PREFIX": options["prefix"]}
        entries = {"old": {**entry, "BACKEND": f"{old.__module__}.{old.__name__}"}}
        with override_settings(CACHES={"default": entries["old"], **entries}):
            return new(url, {**entry, "FROM": "old", "OPTIONS": options})

    return open_migration


@outside.needs("server")
@pytest.mark.parametrize("way", ["make_key", "old make_key", "old prefix", "assigned prefix"])
def test_migration_keeps_tenants_apart_before_and_after_its_switch(migration, become, way):
    old = {"assigned prefix": RedisCache, "old prefix": PrefixRedis}.get(way, OwnRedis)
    cache = migration(OwnMigration if way == "make_key" else Migration, old)
    prefix = cache.key_prefix
    for is_switched in False, True:
        cache._old_store.set_switched(cache._prefix, is_switched=is_switched)
        for name in "north", "south":
            become(name)
            if way == "assigned prefix":
                cache.key_prefix = prefix + name
            assert awaited(cache, "add", "orders", name) is not is_switched
            assert awaited(cache, "get_many", ["orders"]) == {"orders": name}


@outside.needs("server")
def test_migration_is_refused_if_it_would_bypass_its_own_make_key(migration):
    with pytest.raises(ImproperlyConfigured, match="its own keys"):
        migration(OwnMigration, RedisCache)
