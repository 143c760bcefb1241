"""Backends on one server share a client, and each keeps its own options."""

import asyncio
import contextvars
import gc
import time
from concurrent.futures import ThreadPoolExecutor

import django
import pytest
from django.conf import settings

import distributed_consistent_cache
from distributed_consistent_cache._core import _ServerOps
from distributed_consistent_cache.contrib import cachelib
from distributed_consistent_cache.contrib.django import Cache, track_transactions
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


@pytest.fixture(params=[False, True], ids=["waiting first", "ignoring first"])
def two_aliases(request, start_server):
    """Two aliases that differ only in IGNORE_EXCEPTIONS."""
    server = start_server()
    return alias(server, IGNORE_EXCEPTIONS=request.param), alias(server, IGNORE_EXCEPTIONS=not request.param)


def test_aliases_that_differ_in_ignore_exceptions_share_one_cache_and_its_failure_counts(two_aliases):
    first, second = two_aliases

    assert first.cache is second.cache
    assert first.failures is second.failures


def test_track_transactions_on_one_alias_also_tracks_the_other(two_aliases):
    first, second = two_aliases
    untracked_class = type(second.cache)

    track_transactions(first)
    assert type(second.cache) is not untracked_class


def test_set_loses_to_a_delete_since_a_miss_on_another_alias(two_aliases):
    first, second = two_aliases
    assert first.get("price") is None

    with ThreadPoolExecutor() as pool:
        pool.submit(contextvars.Context().run, first.delete, "price").result()

    assert second.set("price", "stale") is False
    # The caller would read its own value back once, so another request reads.
    assert contextvars.Context().run(second.get, "price") is None


def test_cachelib_and_requests_cache_share_their_cache(start_server):
    pytest.importorskip("requests_cache")
    from distributed_consistent_cache.contrib import requests_cache

    url = start_server().url
    assert cachelib.Cache(url, decode="plain").cache is requests_cache.Cache(url).cache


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


def test_alias_still_works_after_the_original_cache_is_garbage_collected():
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


WAITING_WRITES = {
    "add": lambda backend: backend.add("new", 1),
    "aincr": lambda backend: asyncio.run(backend.aincr("count")) == 8,
    "delete_many": lambda backend: backend.delete_many(["count"]) == 1,
    "adelete_many": lambda backend: asyncio.run(backend.adelete_many(["count"])) == 1,
    "lock": lambda backend: backend.lock("lock").acquire(blocking=False),
}


@pytest.mark.fault
@pytest.mark.parametrize("write", WAITING_WRITES.values(), ids=WAITING_WRITES)
def test_write_waits_in_a_stall_even_if_an_alias_with_ignore_exceptions_opened_the_cache(start_server, write):
    server = start_server()
    asyncio.run(alias(server, IGNORE_EXCEPTIONS=True).aset("count", 7))
    waiting = alias(server)

    server.ask("CLIENT", "PAUSE", 2_000, "WRITE")
    assert write(waiting)


@pytest.mark.fault
def test_alias_with_ignore_exceptions_does_not_wait_after_its_thread_used_a_waiting_alias(start_server):
    server = start_server()
    waiting = alias(server)
    waiting.set("count", 7)
    ignoring = alias(server, IGNORE_EXCEPTIONS=True)
    waiting.incr("count")
    waiting.touch("count")

    server.ask("CLIENT", "PAUSE", 3_000, "WRITE")
    assert not ignoring.add("lock", 1)
