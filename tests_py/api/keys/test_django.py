"""Keys on a Django site: rows of replicas and separate databases, anonymous visitors, and KEY_FUNCTION."""

import asyncio
import contextvars
import hashlib
import itertools
import re
import uuid

import django
import pytest
from django.conf import settings
from django.db import models
from django.db.utils import ConnectionHandler, ConnectionRouter

from distributed_consistent_cache import AsyncCache, Cache
from distributed_consistent_cache._compute.refresh import Call, may_outlive_request
from distributed_consistent_cache.contrib.django import Cache as Backend

ALIASES = ("default", "replica", "second", "archive", "north", "north_replica", "south", "south_replica")
tenant = contextvars.ContextVar("tenant", default="north")


@pytest.fixture(scope="module", autouse=True)
def _settings():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


@pytest.fixture(scope="module")
def product(_settings):
    return type("Product", (models.Model,), {"__module__": "shop", "Meta": type("Meta", (), {"app_label": "keys"})})


def label(product): ...


@pytest.fixture
def site(monkeypatch, product):
    """Configures routers, and returns a function that gives the alias in the key of a row from each database."""
    key_for = Cache(nodes=1).memoize(label).key_for

    def alias_in_key(alias):
        key = key_for(product.from_db(alias, ["id"], [7]))
        return re.fullmatch(rf"{__name__}\.label\(shop\.Product\(\('(\w+)', 7,\)\)\)", key)[1]

    def site(*routers, **mirrors):
        databases = {alias: {"TEST": {"MIRROR": mirrors.get(alias)}} for alias in ALIASES}
        monkeypatch.setattr(django.db, "connections", ConnectionHandler(databases))
        monkeypatch.setattr(django.db, "router", ConnectionRouter(routers))
        return lambda *aliases: [alias_in_key(alias) for alias in aliases]

    return site


class Replicas:
    """Reads from the replicas in turn. As many routers do, it reads from the primary after a question about a write."""

    def __init__(self):
        self.replicas, self.is_pinned = itertools.cycle(["replica"] * 9 + ["second"]), False

    def db_for_read(self, model, **hints):
        return "default" if self.is_pinned else next(self.replicas)

    def db_for_write(self, model, **hints):
        self.is_pinned = True
        return "default"


class Tenants:
    def db_for_read(self, model, **hints):
        return f"{tenant.get()}_replica"

    def db_for_write(self, model, **hints):
        return tenant.get()


class Shards:
    def db_for_read(self, model, instance=None):
        return instance and f"{self.db_for_write(model, instance)}_replica"

    def db_for_write(self, model, instance=None):
        return instance and instance._state.db.removesuffix("_replica")


class WritesOnly:
    def db_for_write(self, model, **hints):
        return "default"


class ReadOnlyRequest:
    def db_for_write(self, model, **hints):
        raise RuntimeError("this request may not write")


@pytest.mark.parametrize("alias", ["replica", "second", "default"])
def test_a_row_from_a_replica_has_the_key_of_the_primarys_row(site, alias):
    assert site(Replicas())(alias) == ["default"]


@pytest.mark.parametrize("routers", [(), (WritesOnly(),), (ReadOnlyRequest(),)])
def test_a_test_mirror_is_a_replica_and_other_databases_stay_apart(site, routers):
    in_keys = site(*routers, replica="default")
    assert in_keys("replica", "default", "archive") == ["default", "default", "archive"]


def test_a_database_that_the_router_does_not_read_from_stays_apart(site):
    assert site(Replicas())("archive") == ["archive"]


def test_each_shard_has_the_keys_of_its_own_primary(site):
    assert site(Shards())("north", "north_replica", "south_replica", "south") == ["north", "north", "south", "south"]


def test_a_row_of_another_tenant_does_not_get_the_key_of_the_current_one(site):
    assert site(Tenants())("north_replica", "south", "south_replica") == ["north", "south", "south_replica"]


def test_a_known_replica_is_not_asked_about_again(site):
    in_keys = site(router := Replicas())
    assert in_keys("replica") == ["default"]
    router.is_pinned = False
    assert (in_keys("replica"), router.is_pinned) == (["default"], False)
    router.is_pinned = True
    assert in_keys("replica") == ["default"]


def test_a_replica_is_recognized_once_the_router_reads_from_it_again(site):
    in_keys = site(router := Replicas())
    router.is_pinned = True
    assert in_keys("replica") == ["replica"]
    router.is_pinned = False
    assert in_keys("replica") == ["default"]


def test_request_user_is_a_key_for_anonymous_visitors_too(run_program):
    run_program("""
    import django
    from django.conf import settings
    settings.configure(SECRET_KEY="of tests", INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"])
    django.setup()
    from django.contrib.auth.middleware import AuthenticationMiddleware
    from django.contrib.auth.models import AnonymousUser, User
    from django.http import HttpRequest
    from distributed_consistent_cache import Cache

    cache = Cache(nodes=1)
    menu = cache.memoize(lambda user: user.is_authenticated)

    def visitor(**attributes):
        request = HttpRequest()
        request.session = {}
        AuthenticationMiddleware(print).process_request(request)
        for name, value in attributes.items():
            setattr(request.user, name, value)
        return request.user

    user = User.from_db("default", ["id"], [1])
    assert [menu(one) for one in (visitor(), user, visitor(), AnonymousUser())] == [False, True, False, False]
    assert menu.cache_info() == (2, 2)
    assert menu.key_for(visitor(_perm_cache=set(), is_verified=lambda: False)) == menu.key_for(visitor())
    assert menu.key_for(visitor(cart=1)) != menu.key_for(visitor(cart=2))

    def captured(user):
        return cache.memoize(lambda: user.is_authenticated)

    assert [captured(one)() for one in (AnonymousUser(), user)] == [False, True]
    assert captured(AnonymousUser()).key_for() == captured(AnonymousUser()).key_for()
    """)


class OwnMakeKey(Backend):
    def make_key(self, key, version=None):
        return f"{tenant.get()}:{key}"


def current_tenant(_key):
    return tenant.get()


def as_tenant(name, call, *args):
    context = contextvars.Context()
    context.run(tenant.set, name)
    return context.run(call, *args)


BACKENDS = {
    "KEY_FUNCTION": lambda name: Backend(name, {"KEY_FUNCTION": lambda key, *_: f"{tenant.get()}:{key}"}),
    "hashed": lambda name: Backend(
        name, {"KEY_FUNCTION": lambda key, *_: hashlib.sha256(f"{tenant.get()}:{key}".encode()).hexdigest()}
    ),
    "make_key": lambda name: OwnMakeKey(name, {}),
}
CALLS = {
    "memoize": lambda cache, key: cache.memoize(ttl=60)(current_tenant)(key),
    "memoize with another key": lambda cache, key: cache.memoize(ttl=60, key=str)(current_tenant)(key),
    "memoize in a namespace": lambda cache, key: cache.namespace("shop").memoize(ttl=60)(current_tenant)(key),
    "get_or_compute": lambda cache, key: cache.get_or_compute(key, tenant.get, ttl=60),
    "in a namespace": lambda cache, key: cache.namespace("shop").get_or_compute(key, tenant.get, ttl=60),
    "awaited": lambda cache, key: asyncio.run(AsyncCache(cache).get_or_compute(key, tenant.get, ttl=60)),
    "batch": lambda cache, key: cache.get_or_compute_many([key], lambda _: {key: tenant.get()}, ttl=60, tags=list)[key],
}


@pytest.fixture(params=BACKENDS.values(), ids=BACKENDS)
def backend(request):
    return request.param(uuid.uuid4().hex)


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_tenants_have_their_own_results(backend, call, caplog):
    names = ["north", "south"]
    assert [as_tenant(name, call, backend.cache, "order:1") for name in names] == names
    puts = backend.cache.stats().puts
    assert [as_tenant(name, call, backend.cache, "order:1") for name in names] == names
    assert (backend.cache.stats().puts, caplog.messages) == (puts, [])


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_sites_with_their_own_prefix_or_version_have_their_own_results(call):
    location = uuid.uuid4().hex
    sites = {"plain": {}, "shop": {"KEY_PREFIX": "shop"}, "blog": {"KEY_PREFIX": "blog"}, "next": {"VERSION": 2}}
    caches = {name: Backend(location, params).cache for name, params in sites.items()}
    assert [as_tenant(name, call, cache, "order:1") for name, cache in caches.items()] == list(sites)
    assert [as_tenant("none", call, cache, "order:1") for cache in caches.values()] == list(sites)


def test_worker_without_the_tenant_invalidates_its_results(backend):
    order = backend.cache.memoize(ttl=60)(current_tenant)
    as_tenant("north", order, 7)
    key = as_tenant("north", order.key_for, 7)
    assert key in backend.cache
    as_tenant("public", order.invalidate, 7)
    assert key not in backend.cache


def test_keys_from_make_key_keep_tenants_apart_without_a_warning(backend, caplog):
    cache = backend.cache
    order = cache.memoize(ttl=60, key=lambda number: backend.make_key(f"order:{number}"))(lambda number: tenant.get())

    def request(name):
        tenant.set(name)
        key = backend.make_key("a", version=2)
        return {
            order(1),
            backend.get_or_set("b", tenant.get),
            asyncio.run(backend.aget_or_set("c", tenant.get)),
            cache.get_or_compute(key, tenant.get, ttl=60),
            *cache.get_or_compute_many([backend.make_key("d")], lambda keys: {keys[0]: name}, ttl=60).values(),
        }

    assert [contextvars.Context().run(request, name) for name in ("north", "south")] == [{"north"}, {"south"}]
    assert cache.stats().puts > 0
    assert caplog.messages == []


def test_making_a_key_does_not_prevent_background_refreshes(backend):
    context = contextvars.Context()
    context.run(backend.make_key, "a")
    assert context.run(may_outlive_request, Call(label, 1))
