"""What deletes, locks and invalidations leave on a server is short-lived, and takes no room from live data."""

import asyncio
import contextlib
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy

from distributed_consistent_cache import Cache
from distributed_consistent_cache._core import _GuardOps
from distributed_consistent_cache.contrib import cachelib, dogpile
from distributed_consistent_cache.contrib.django import Cache as Backend
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions
from support import servers
from support.connecting import TIMEOUT_SECONDS, open_cache, wait_until_live
from support.helpers import wait_until

# Long keys fill a server with few calls.
pytestmark = pytest.mark.filterwarnings("ignore:Cache key will cause errors")

OPTIONS = {"timeout": TIMEOUT_SECONDS, "signing_key": "a key for these tests"}
# One delete of these exceeds the budget of a small server.
MANY_KEYS = [f"{number:01000}" for number in range(900)]


@pytest.fixture
def server():
    server = servers.Server("--maxmemory", "8mb")
    yield server
    server.kill()


@pytest.fixture
def backend(server):
    backend = Backend(server.url, {"OPTIONS": OPTIONS})
    yield backend
    backend.cache.close()


@pytest.fixture
def cache(server):
    with Cache.connect(server.url, **OPTIONS) as cache:
        yield cache


@pytest.fixture
def engine():
    engine = sqlalchemy.create_engine("sqlite://")
    yield engine
    engine.dispose()


def ttls(server):
    """Return the TTLs, rounded up to tens of seconds, of all keys except metadata and generation keys."""
    names = [name for name in server.ask("KEYS", "*") if b"~" not in name and b"dcc:tag:" not in name]
    return sorted(-(-server.ask("TTL", name) // 10) * 10 for name in names)


def take_and_release(lock):
    assert lock.acquire()
    lock.release()


@pytest.mark.parametrize(
    ("delete", "expected"),
    [
        (lambda backend: backend.delete("key"), [10, 70]),
        (lambda backend: asyncio.run(backend.adelete("key")), [10, 70]),
        (lambda backend: backend.set("key", 1, 0), [10, 70]),
        (lambda backend: backend.add("key", 1) and backend.delete("key"), [10, 70]),
        (lambda backend: take_and_release(backend.lock("key")), [70]),
        (lambda backend: backend.cache.remove("key", backend.cache.now()), [3600]),
    ],
    ids=["delete", "adelete", "timeout 0", "add and delete", "lock", "user's timestamp"],
)
def test_django_delete_leaves_short_lived_keys_unless_it_has_a_users_timestamp(server, backend, delete, expected):
    delete(backend)
    assert ttls(server) == expected


@pytest.mark.parametrize(
    ("options", "expected"), [({}, [10, 70]), ({"guard_sets": False}, [70]), ({"remember_removes": 3600}, [70, 3600])]
)
def test_flask_delete_leaves_keys_whose_ttls_follow_the_options(server, options, expected):
    backend = cachelib.Cache(server.url, **OPTIONS, **options)
    with backend.cache:
        backend.delete("key")
        assert ttls(server) == expected


def test_dogpile_delete_leaves_a_short_tombstone_and_its_record(server):
    backend = dogpile.Backend({"location": server.url, **OPTIONS})
    with backend.cache:
        backend.delete("key")
        assert ttls(server) == [10, 70]


def test_tombstone_is_short_lived_for_an_invalidated_result_and_long_lived_for_remove(server, cache):
    cache.memoize(ttl=86_400)(lambda number: number).invalidate(1)
    cache.get_or_compute("page", int, ttl=86_400, tags=["news"])
    cache.clear_tag("news")
    assert "page" not in cache

    cache.remove("key")
    assert ttls(server) == [70, 70, 3600]


def test_failed_computation_leaves_a_short_placeholder(server, cache):
    with contextlib.suppress(ZeroDivisionError):
        cache.get_or_compute("key", lambda: 1 / 0, ttl=60)
    assert ttls(server) == [10]


@pytest.mark.parametrize("policy", ["allkeys-lru", "noeviction"])
def test_deletes_of_missing_keys_evict_nothing(server, backend, policy):
    server.ask("CONFIG", "SET", "maxmemory-policy", policy)
    sessions = {f"session:{number}": os.urandom(300) for number in range(200)}
    backend.set_many(sessions)

    for batch in range(50):
        backend.delete_many([f"{batch}:{number:02000}" for number in range(100)])

    assert backend.get_many(sessions) == sessions
    assert backend.set("session:new", os.urandom(100_000))
    assert b"evicted_keys:0\r" in server.ask("INFO", "stats")


@pytest.mark.parametrize("way", ["many clients", "tracked", "fleet", "Cache"])
def test_deletes_stay_within_the_memory_budget_for_every_kind_of_client(server, engine, way):
    with contextlib.ExitStack() as stack:
        members = [server]
        if way == "fleet":
            members.append(servers.Server("--maxmemory", "8mb"))
            stack.callback(members[-1].kill)
        urls = " ".join(member.url for member in members)

        # Each client stays within the budget that it would have alone.
        for client in range(20 if way == "many clients" else 1):
            with open_cache(urls, guard_sets=True) as cache:
                wait_until_live(cache)
                if way != "Cache":
                    _GuardOps.shorten_tombstones(cache)
                if way == "tracked":
                    track_transactions(cache, engine)

                for batch in range(4 if way == "many clients" else 80):
                    cache.remove_many([f"{client}:{batch}:{number:010000}" for number in range(10)])

        for member in members:
            assert b"evicted_keys:0\r" in member.ask("INFO", "stats")
            assert 0 < len(member.ask("KEYS", "dcc:*:*:000*")) < 250


def test_fleet_stores_every_tombstone_that_a_missing_replica_needs(server):
    other = servers.Server("--maxmemory", "8mb")
    with open_cache([server.url, other.url], replicas=2) as cache:
        wait_until_live(cache)
        cache.set("token", "valid")
        other.kill()
        for _ in range(2):
            cache.remove_many([*MANY_KEYS, "token"])
            assert server.ask("TTL", "dcc:token") > 3000
    assert not server.ask("EXISTS", f"dcc:{MANY_KEYS[-1]}")


def test_delete_beyond_the_budget_still_beats_a_fill_and_a_swap(server, backend, cache):
    backend.set("swapped", "old")
    _, timestamp = cache.get(":1:swapped")

    def compute():
        assert backend.delete_many(["swapped", "filled", *MANY_KEYS]) == 1
        assert not cache.compare_and_put(":1:swapped", "from old", timestamp)
        return "outdated"

    assert cache.get_or_compute(":1:filled", compute, ttl=60) == "outdated"
    assert backend.get_many(["swapped", "filled"]) == {}
    assert server.ask("KEYS", "dcc::1:0*") == []


def test_add_after_a_miss_takes_a_lock_that_was_released_beyond_the_budget(backend):
    def hold_and_release():
        return backend.add("lock", "first", 600), backend.delete_many(["lock", *MANY_KEYS])

    assert backend.get("lock") is None
    with ThreadPoolExecutor(1) as other:
        assert other.submit(hold_and_release).result() == (True, 1)
    assert backend.add("lock", "second", 600)


def test_track_transactions_extends_the_ttl_of_tombstones_by_the_database_lag(server, backend, engine):
    track_transactions(backend.cache, engine, lag=100)
    backend.delete("key")
    assert ttls(server) == [70, 170, 170]


@pytest.mark.parametrize("deleter", ["tracked", "untracked", "single delete", "Cache"])
def test_result_is_not_stored_after_an_over_budget_delete_within_the_database_lag(
    server, backend, cache, engine, deleter
):
    track_transactions(cache, engine, lag=30)
    if deleter == "tracked":
        track_transactions(backend.cache, engine, lag=30)

    if deleter == "Cache":
        cache.remove_many([*MANY_KEYS, *(key[1:] for key in MANY_KEYS), ":1:deleted"])
    elif deleter == "single delete":
        # A refusal holds for a second.
        wait_until(lambda: delete_beyond_the_budget(server, backend))
    else:
        backend.delete_many(["deleted", *MANY_KEYS])
    assert not server.ask("EXISTS", "dcc::1:deleted")

    def read():
        with engine.connect() as connection:
            return connection.scalar(sqlalchemy.text("SELECT 1"))

    assert cache.get_or_compute(":1:deleted", read, ttl=60) == 1
    assert ":1:deleted" not in cache


def delete_beyond_the_budget(server, backend):
    server.ask("DEL", "dcc::1:deleted", *server.ask("KEYS", "dcc:dcc:gone:*"))
    backend.delete_many(["x" * 60_000 + str(number) for number in range(20)])
    backend.delete("deleted")
    return not server.ask("EXISTS", "dcc::1:deleted")


def test_result_is_not_stored_after_a_delete_within_the_database_lag_whose_tombstone_has_expired(
    server, backend, cache, engine
):
    track_transactions(cache, engine, lag=30)
    backend.delete("deleted")
    assert server.ask("DEL", "dcc::1:deleted")

    def read():
        with engine.connect() as connection:
            return connection.scalar(sqlalchemy.text("SELECT 1"))

    for key in (":1:deleted", ":1:unchanged"):
        assert cache.get_or_compute(key, read, ttl=60) == 1
    assert (":1:deleted" in cache, ":1:unchanged" in cache) == (False, True)
