"""A dead zone is an ordinary failure: each feature behaves as it does with one dead server."""

import asyncio
import functools
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import AsyncCache, Cache, CacheError, LockNotOwnedError
from support.connecting import wait_until_live
from support.helpers import wait_until
from support.zones import ZonedServers, wait_until_down

KEYS = [f"key:{number}" for number in range(200)]


@pytest.fixture(
    params=[
        pytest.param(("aabbcc", 2), id="2 of 6"),
        pytest.param(("aabb", 2), id="2 of 4", marks=pytest.mark.slow),
        pytest.param(("aaabbbccc", 3), id="3 of 9", marks=pytest.mark.slow),
    ]
)
def layout(request):
    return request.param


@pytest.fixture
def fleet(layout, start_server):
    return ZonedServers(start_server, layout[0])


@pytest.fixture
def connect(connect, fleet, layout):
    return functools.partial(connect, fleet.urls, replicas=layout[1], near_adaptive=False)


@pytest.fixture
def cache(connect):
    cache = connect()
    wait_until_live(cache)
    cache.put_many(dict.fromkeys(KEYS, "old"), 1)
    return cache


def kill_zone(fleet, *caches):
    fleet.kill("a")
    for cache in caches:
        wait_until_down(cache, len(fleet.of("a")))


def test_every_key_is_found_listed_and_saved(fleet, cache, connect, tmp_path):
    assert {len(set(fleet.zones_holding(key))) for key in KEYS} == {cache.replicas}

    kill_zone(fleet, cache)

    assert cache.get_many(KEYS) == dict.fromkeys(KEYS, ("old", 1))
    assert sorted(cache) == sorted(KEYS)
    assert len(cache) == len(KEYS)
    assert len(connect().get_many(KEYS)) == len(KEYS), "a process that starts during the outage"

    cache.save(tmp_path / "snapshot")
    with Cache.load(tmp_path / "snapshot") as loaded:
        assert sorted(loaded) == sorted(KEYS)


@pytest.mark.fault
def test_near_caches_serve_hits_and_fresh_requests_see_every_write(fleet, cache, connect):
    reader = connect()
    kill_zone(fleet, cache, reader)

    def is_served_from_the_near_cache():
        with reader.fresh():
            # A request's first read asks the replicas of its keys, which here are all servers.
            reader.get_many(KEYS[20:])
            before = reader.stats().near.hits
            assert len(reader.get_many(KEYS[:20])) == 20
            return reader.stats().near.hits - before == 20

    wait_until(is_served_from_the_near_cache)

    for key in KEYS[:50]:
        cache.set(key, "new")
        with reader.fresh():
            assert reader.get_value(key) == "new"

    cache.remove_many(KEYS)
    wait_until(lambda: not reader.get_many(KEYS))


@pytest.mark.fault
def test_results_stay_hits_and_are_still_invalidated(fleet, cache):
    def results(row):
        return {cache.get_or_compute(f"result:{key}", lambda: row, ttl=600, tags=[key]) for key in KEYS[:40]}

    assert results("first") == {"first"}
    kill_zone(fleet, cache)
    assert results("recomputed") == {"first"}

    cache.clear_tags(KEYS[:40])
    assert results("second") == {"second"}
    assert results("recomputed") == {"second"}


@pytest.mark.slow
def test_a_zone_that_restarts_from_snapshots_revives_no_removed_key_and_keeps_results(fleet, cache):
    def results(row):
        return {cache.get_or_compute(f"result:{key}", lambda: row, ttl=600) for key in KEYS[:40]}

    assert results("first") == {"first"}
    for server in fleet.of("a"):
        server.ask("SAVE")
    kill_zone(fleet, cache)
    cache.remove_many(KEYS[::2])

    for server in fleet.of("a"):
        server.start(saved=True)
    wait_until_live(cache)

    assert cache.get_many(KEYS, read_quorum="all") == dict.fromkeys(KEYS[1::2], ("old", 1))
    assert results("recomputed") == {"first"}


@pytest.mark.timing
@pytest.mark.parametrize("zone", "abc")
@pytest.mark.parametrize("layout", [("abc", 3)])
def test_locks_do_not_raise_when_a_zone_falls_silent_during_their_calls(zone, fleet, connect):
    cache = connect(write_quorum="majority", read_quorum="majority", timeout=2)
    wait_until_live(cache)
    released, extended, taken = ([cache.lock(f"{kind}:{number}", 600) for number in range(8)] for kind in "ret")
    assert all(lock.acquire() for lock in released + extended)
    calls = [lock.release for lock in released] + [lock.extend for lock in extended] + [lock.acquire for lock in taken]

    awaited = AsyncCache(cache).lock("awaited", 600)
    assert asyncio.run(awaited.acquire())
    calls.append(lambda: asyncio.run(awaited.release()))

    fleet.of(zone)[0].stop()
    with ThreadPoolExecutor(len(calls)) as pool:
        for call in [pool.submit(call) for call in calls]:
            call.result()
    fleet.of(zone)[0].resume()

    assert cache.wait_for_invalidations(60)
    wait_until_live(cache)
    assert [lock.locked() for lock in released + extended + taken] == [False] * 8 + [True] * 16
    assert not cache.lock("awaited", 600).locked()


@pytest.mark.timing
@pytest.mark.parametrize("zone", "abc")
@pytest.mark.parametrize("layout", [("abc", 3)])
def test_releasing_an_expired_lock_raises_not_owned_while_a_zone_is_silent(zone, fleet, connect):
    cache = connect(write_quorum="majority", read_quorum="majority", timeout=2)
    wait_until_live(cache)
    expired = cache.lock("job", 0.2)
    assert expired.acquire()
    assert cache.lock("job", 600).acquire(timeout=60)

    fleet.of(zone)[0].stop()

    with pytest.raises(LockNotOwnedError):
        expired.release()
    assert expired.locked()


@pytest.mark.parametrize("layout", [("aabb", 2)])
def test_one_more_dead_server_makes_iteration_raise(fleet, cache):
    fleet.kill("a")
    fleet.of("b")[0].kill()
    wait_until_down(cache, 3)

    with pytest.raises(CacheError):
        list(cache)
