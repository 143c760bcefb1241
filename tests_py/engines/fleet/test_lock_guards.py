"""The holder of a lock gets an error instead of a false miss: only from the lock's cache, and only while it is held."""

import asyncio
import contextlib
import contextvars
from types import SimpleNamespace

import flask
import pytest

from distributed_consistent_cache import AsyncCache, CacheError, QuorumError
from distributed_consistent_cache.contrib.cachelib import Cache as FlaskBackend
from support.connecting import wait_until_live
from support.helpers import wait_until


@pytest.fixture(params=[1, 2], ids=["one server", "fleet"])
def site(request, start_server, connect):
    """A cache, and a function that kills the only server of its key "stock"."""
    servers = [start_server() for _ in range(request.param)]
    cache = connect([server.url for server in servers], replicas=1, near=None)
    wait_until_live(cache)
    cache.set("stock", 3)

    def kill():
        for server in servers:
            if server.ask("KEYS", "*stock"):
                server.kill()
        wait_until(lambda: any(server.state == "down" for server in cache.servers()))

    return SimpleNamespace(cache=cache, kill=kill)


@contextlib.contextmanager
def holding(lock):
    """The release raises if its server is the one that was killed."""
    with contextlib.suppress(CacheError), lock:
        try:
            yield
        except CacheError as error:
            raise AssertionError("a call in the block raised") from error


def test_only_the_holder_of_a_lock_gets_an_error_instead_of_a_false_miss(site):
    cache = site.cache
    with holding(cache.namespace("jobs").lock("outer", ttl=600)):
        with cache.lock("inner", ttl=600):
            assert cache.get_value("absent") is None
        site.kill()

        for read in (cache.get_value, cache.__contains__, lambda key: cache.get_many([key])):
            with pytest.raises(QuorumError):
                read("stock")
        with cache.fresh(), pytest.raises(QuorumError):
            cache.get_value("stock")
        with pytest.raises(QuorumError):
            cache.get_value("stock")

        assert contextvars.Context().run(cache.get_value, "stock") is None
        assert cache.get_or_compute("stock", lambda: 7, ttl=60) == 7
        assert cache.memoize(ttl=60)(abs)(-7) == 7
        assert cache.namespace("shop").get_or_compute("stock", lambda: 7, ttl=60, tags=["all"]) == 7

    assert cache.get_value("stock") is None


def test_task_gets_an_error_instead_of_a_false_miss_while_it_holds_a_lock(site):
    cache = AsyncCache(site.cache)

    async def run():
        assert await cache.lock("job", ttl=600).acquire()
        site.kill()
        with pytest.raises(QuorumError):
            await cache.get_value("stock")

    asyncio.run(run())


def test_read_in_an_outage_misses_instead_of_raising_once_the_lock_has_expired(site):
    cache = AsyncCache(site.cache)

    async def run():
        lock = cache.lock("job", ttl=600)
        assert await lock.acquire()
        await lock.extend(0.01)
        await asyncio.sleep(0.1)

        site.kill()
        assert await cache.get_value("stock") is None

    asyncio.run(run())


def test_read_in_an_outage_misses_instead_of_raising_under_the_lock_of_another_cache(site, start_server, connect):
    site.kill()
    with connect(start_server().url).lock("job", ttl=600):
        assert site.cache.get_value("stock") is None


def test_unreleased_lock_makes_reads_raise_in_an_outage_only_in_its_own_request(site):
    cache = site.cache
    with cache.fresh():
        assert cache.lock("digest", ttl=600).acquire(blocking=False)
        site.kill()
        with pytest.raises(QuorumError):
            cache.get_value("stock")

    assert cache.get_value("stock") is None
    with cache.fresh():
        assert cache.get_value("stock") is None


def flask_requests(url):
    FlaskBackend(url, signing_key="k" * 32).get("connect")
    return flask.Flask(__name__).test_request_context


def django_requests(url):
    from distributed_consistent_cache.contrib.django import Cache as DjangoBackend

    # Django closes its caches after a request, and Celery after a task.
    return DjangoBackend(url, {"OPTIONS": {"signing_key": "k" * 32}}).close


@pytest.mark.parametrize("requests", [flask_requests, django_requests])
def test_lock_from_an_earlier_request_makes_reads_raise_in_an_outage_only_inside_its_with_block(
    start_server, connect, requests
):
    next_request = requests(start_server().url)
    servers = start_server(), start_server()
    left, held = (connect(server.url, near=None) for server in servers)

    assert left.lock("digest", ttl=600).acquire(blocking=False)
    with holding(held.lock("export", ttl=600)):
        for server in servers:
            server.kill()
        next_request()

        assert left.get_value("stock") is None
        with pytest.raises(QuorumError):
            held.get_value("stock")
