"""`get_or_set` beside a tracer's wrapper of `get`, beside sync code, and `incr` in an outage."""

import asyncio
import functools
import threading
from concurrent.futures import ThreadPoolExecutor

import django
import pytest
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.conf import settings

from distributed_consistent_cache._drivers.queues import singleflight_of
from distributed_consistent_cache.contrib.django import Cache
from support import servers
from support.helpers import wait_until


@pytest.fixture(autouse=True)
def _django():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


@pytest.fixture
def server():
    server = servers.Server()
    yield server
    server.kill()


def traced(backend, *names):
    for name in names:
        setattr(backend, name, functools.partial(getattr(backend, name)))
    return backend


@pytest.mark.parametrize("names", [["get"], ["get", "add"]])
@pytest.mark.parametrize("is_on_server", [False, True])
def test_traced_get_or_set_counts_each_call_once(request, names, is_on_server):
    location = request.getfixturevalue("server").url if is_on_server else "memory://"
    backend = traced(Cache(location, {"OPTIONS": {"timeout": 20}}), *names)

    for _ in range(2):
        backend.get_or_set("sync", lambda: 1)
        backend.get_or_set("constant", 1)
        asyncio.run(backend.aget_or_set("async", lambda: 1))
    stats = backend.cache.stats()
    assert (stats.hits, stats.misses) == (3, 3)


@pytest.mark.parametrize("names", [["get"], ["get", "add"]])
def test_traced_get_keeps_stampede_protection_in_an_outage(server, names):
    backend = traced(Cache(server.url, {"OPTIONS": {"IGNORE_EXCEPTIONS": True}}), *names)
    backend.get("first")
    server.kill()
    queries = []
    has_begun = threading.Event()

    def callers():
        queue = singleflight_of(backend.cache).queues.get(backend.make_key("home"))
        return len(queue) if isinstance(queue, dict) else 1

    def query():
        has_begun.set()
        wait_until(lambda: callers() == 8 - len(queries))
        queries.append(1)
        return "html"

    with ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(backend.get_or_set, "home", query)]
        # A caller from before the first query would take its result, and not wait for the second.
        assert has_begun.wait(60)
        calls += [pool.submit(backend.get_or_set, "home", query) for _ in range(7)]
    assert [call.result() for call in calls] == ["html"] * 8
    # The first query began before the others called, so its result may be too old for them.
    assert len(queries) <= 2


def test_override_gets_the_version_by_name():
    class Site(Cache):
        def get(self, key, default=None, *, version=None):
            return super().get(key, default, version)

        def set(self, key, value, **kwargs):
            return super().set(key, value, **kwargs)

        def delete(self, key, **kwargs):
            return super().delete(key, **kwargs)

    backend = Site("memory://", {})
    assert backend.set_many({"a": 1, "b": 2}) == []
    assert backend.incr_version("a") == 2
    assert backend.delete_many(["b"]) == 1


@pytest.mark.parametrize("is_same_request", [True, False])
def test_sync_code_waits_for_a_task_only_if_that_does_not_need_its_thread(caplog, is_same_request):
    backend = Cache("memory://", {})
    has_begun = threading.Event()

    async def price():
        has_begun.set()
        while not backend.cache.stats().compute_waits:
            await asyncio.sleep(0.01)
        return await sync_to_async(lambda: "of the task")()

    async def follow():
        await asyncio.to_thread(has_begun.wait)
        return await sync_to_async(backend.get_or_set)("price", lambda: "own")

    async def request(*calls):
        async with ThreadSensitiveContext():
            return await asyncio.gather(*calls)

    async def main():
        leader = backend.aget_or_set("price", price)
        if is_same_request:
            return (await request(leader, follow()))[1]
        return (await asyncio.gather(request(leader), request(follow())))[1][0]

    # A takeover would end the deadlock too, but logs a warning.
    assert asyncio.run(main()) == ("own" if is_same_request else "of the task")
    assert "slow or hangs" not in caplog.text


@pytest.mark.parametrize("method", ["incr", "decr", "incr_version"])
def test_ignored_outage_gives_none_after_a_failed_set(server, method):
    backend = Cache(server.url, {"OPTIONS": {"IGNORE_EXCEPTIONS": True}})
    backend.set("visits", 1)
    server.kill()
    wait_until(lambda: backend.cache.servers()[0].state == "down")

    backend.set("menu", ["tea"])
    assert getattr(backend, method)("visits") is None
