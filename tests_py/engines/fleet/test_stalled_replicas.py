"""A value that only a stalled server has is not taken for missing, by a counter or by the holder of a lock."""

import asyncio
import contextlib
import contextvars

import pytest

from distributed_consistent_cache import AsyncCache, CacheError, QuorumError
from support.connecting import wait_until_live
from support.helpers import wait_until


def states(cache):
    return sorted(server.state for server in cache.servers())


@pytest.fixture
def restart_in_stall(start_server, connect):
    """A cache with a counter at 50, of whose replicas one has restarted empty. Also the other, which stalls."""
    restarted, stalled = start_server(), start_server()
    cache = connect([restarted.url, stalled.url], replicas=2, timeout=2)
    wait_until_live(cache)
    cache.incr("logins", 50)

    stalled.stop()
    restarted.kill()
    restarted.start()
    wait_until(lambda: states(cache) == ["cold", "down"])
    return cache, stalled


@pytest.mark.timing
def test_counter_does_not_start_again_while_its_last_replica_stalls(restart_in_stall, start_server, connect):
    cache, stalled = restart_in_stall
    with pytest.raises(CacheError):
        cache.incr("logins")
    with pytest.raises(CacheError):
        cache.add("logins", 0)
    with connect(start_server().url).lock("job", ttl=600), pytest.raises(QuorumError):
        cache.get("logins")

    stalled.resume()
    wait_until_live(cache)
    assert cache.incr("logins") == 51


@pytest.mark.timing
def test_counter_starts_again_if_its_last_replica_stays_silent(restart_in_stall):
    cache, _ = restart_in_stall

    def starts_again():
        with contextlib.suppress(CacheError):
            return cache.incr("logins") == 1

    wait_until(starts_again)


@pytest.fixture(params=[1, 2], ids=["one server", "fleet"])
def unreachable(request, start_server, connect):
    """A cache in which the only server of the key "stock" is down."""
    servers = [start_server() for _ in range(request.param)]
    cache = connect([server.url for server in servers], replicas=1)
    wait_until_live(cache)
    cache.set("stock", 3)
    for server in servers:
        if server.ask("KEYS", "*stock"):
            server.kill()
    wait_until(lambda: "down" in states(cache))
    return cache


def test_only_the_holder_of_a_lock_gets_an_error_instead_of_a_false_miss(unreachable, start_server, connect):
    locks = connect(start_server().url)
    with locks.lock("outer", ttl=600):
        with locks.lock("inner", ttl=600):
            assert locks.get_value("absent") is None

        for read in (unreachable.get_value, unreachable.__contains__, lambda key: unreachable.get_many([key])):
            with pytest.raises(QuorumError):
                read("stock")
        assert contextvars.Context().run(unreachable.get_value, "stock") is None
        assert unreachable.get_or_compute("stock", lambda: 7, ttl=60) == 7
        assert unreachable.memoize(ttl=60)(abs)(-7) == 7
        assert unreachable.namespace("shop").get_or_compute("stock", lambda: 7, ttl=60, tags=["all"]) == 7

    assert unreachable.get_value("stock") is None


def test_task_gets_an_error_instead_of_a_false_miss_until_its_lock_expires(unreachable, start_server, connect):
    cache = AsyncCache(unreachable)
    lock = AsyncCache(connect(start_server().url)).lock("job", ttl=600)

    async def run():
        assert await lock.acquire()
        with pytest.raises(QuorumError):
            await cache.get_value("stock")

        await lock.extend(0.01)
        await asyncio.sleep(0.1)
        assert await cache.get_value("stock") is None

    asyncio.run(run())
