"""Backends on one server share a client, and each keeps its own options."""

import asyncio
import gc
import time
from concurrent.futures import ThreadPoolExecutor

import django
import pytest
from django.conf import settings

import distributed_consistent_cache
from distributed_consistent_cache._core import _ServerOps
from distributed_consistent_cache.contrib import cachelib
from distributed_consistent_cache.contrib.django import Cache
from support.connecting import TIMEOUT_SECONDS


@pytest.fixture(autouse=True)
def _django():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


def alias(server, key_prefix="", **options):
    return Cache(server.url, {"KEY_PREFIX": key_prefix, "OPTIONS": {"unsigned": True, **options}})


def test_aliases_share_one_client(start_server):
    server = start_server()
    first = alias(server, IGNORE_EXCEPTIONS=True)
    others = [
        alias(server),
        alias(server, "sessions", IGNORE_EXCEPTIONS=False),
        alias(server, inherit=False),
        alias(server, guard_sets=False),
        cachelib.Cache(server.url, unsigned=True, key_prefix="flask"),
    ]
    caches = [other.cache for other in others]
    assert not any(cache.closed for cache in caches)

    first.cache.close()
    assert all(cache.closed for cache in caches)


@pytest.mark.parametrize("order", [(True, False), (False, True)])
def test_each_alias_keeps_its_inherit_option(start_server, order):
    server = start_server()
    backends = {inherits: alias(server, str(inherits), inherit=inherits, timeout=TIMEOUT_SECONDS) for inherits in order}

    for inherits, backend in backends.items():
        backend.get_or_set("page", lambda backend=backend: backend.get_or_set("price", lambda: 3))
        backend.delete("price")
        assert backend.get("page") == (None if inherits else 3)


@pytest.mark.parametrize("is_inner_cached", [False, True])
@pytest.mark.parametrize("is_outer_first", [False, True])
def test_result_depends_on_a_result_of_another_alias(start_server, is_outer_first, is_inner_cached):
    server = start_server()
    first = alias(server, timeout=TIMEOUT_SECONDS, inherit=is_outer_first)
    second = alias(server, timeout=TIMEOUT_SECONDS, inherit=not is_outer_first)
    outer, inner = (first, second) if is_outer_first else (second, first)
    if is_inner_cached:
        inner.get_or_set("price", lambda: 3)

    outer.get_or_set("page", lambda: inner.get_or_set("price", lambda: 3))
    assert outer.get("page") == 3

    inner.delete("price")
    assert outer.get("page") is None


def test_client_stays_open_while_any_of_its_objects_is_left():
    owner = distributed_consistent_cache.Cache()
    kept = _ServerOps.alias_of(owner)
    _ServerOps.alias_of(owner).put("key", "value", 1)
    del owner
    gc.collect()

    assert kept.get("key") == ("value", 1)


WRITES = {
    "add": lambda backend: backend.add("lock", 1),
    "delete": lambda backend: backend.delete("key"),
    "delete_many": lambda backend: backend.delete_many(["key", "other"]),
    "adelete": lambda backend: asyncio.run(backend.adelete("key")),
    "cache.add": lambda backend: backend.cache.add("lock", 1),
    "cache.incr": lambda backend: backend.cache.incr("visits"),
    "cache.remove": lambda backend: backend.cache.remove("key"),
    "cache.remove_many": lambda backend: backend.cache.remove_many(["key"]),
}


@pytest.mark.timing
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_only_the_alias_that_ignores_exceptions_gives_up_in_a_stall(start_server, write):
    server = start_server()
    waiting = alias(server)
    ignoring = alias(server, IGNORE_EXCEPTIONS=True)
    waiting.set("count", 7)

    with ThreadPoolExecutor() as pool:
        server.ask("CLIENT", "PAUSE", 60_000, "WRITE")
        try:
            count = pool.submit(waiting.incr, "count")
            time.sleep(0.1)
            error = pool.submit(write, ignoring).exception(timeout=2)
        finally:
            server.ask("CLIENT", "UNPAUSE")

    assert error is None or isinstance(error, distributed_consistent_cache.CacheError)
    assert count.result() == 8
