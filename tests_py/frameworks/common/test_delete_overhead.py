"""What deletes, locks and invalidations leave on a server is short-lived, and takes no room from live data."""

import asyncio
import contextlib
import os

import pytest
import sqlalchemy

from distributed_consistent_cache import Cache
from distributed_consistent_cache.contrib import cachelib, dogpile
from distributed_consistent_cache.contrib.django import Cache as Backend
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions
from support import servers
from support.connecting import TIMEOUT_SECONDS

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
def test_ttls_of_what_a_django_delete_leaves(server, backend, delete, expected):
    delete(backend)
    assert ttls(server) == expected


@pytest.mark.parametrize(
    ("options", "expected"), [({}, [10, 70]), ({"guard_sets": False}, [70]), ({"remember_removes": 3600}, [70, 3600])]
)
def test_ttls_of_what_a_flask_delete_leaves(server, options, expected):
    backend = cachelib.Cache(server.url, **OPTIONS, **options)
    with backend.cache:
        backend.delete("key")
        assert ttls(server) == expected


def test_dogpile_delete_leaves_one_short_tombstone(server):
    backend = dogpile.Backend({"location": server.url, **OPTIONS})
    with backend.cache:
        backend.delete("key")
        assert ttls(server) == [70]


def test_invalidated_results_leave_short_tombstones_and_remove_a_long_one(server, cache):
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


def test_delete_beyond_the_budget_still_beats_a_fill_and_a_swap(server, backend, cache):
    backend.set("swapped", "old")
    _, timestamp = cache.get(":1:swapped")

    def compute():
        assert backend.delete_many(["swapped", "filled", *MANY_KEYS]) == 1
        assert not cache.compare_and_put(":1:swapped", "from old", timestamp)
        return "outdated"

    assert cache.get_or_compute(":1:filled", compute, ttl=60) == "outdated"
    assert backend.get_many(["swapped", "filled"]) == {}
    assert server.ask("DBSIZE") < 10


def test_tracked_cache_keeps_its_tombstones_for_the_lag_even_beyond_the_budget(server, backend, engine):
    track_transactions(backend.cache, engine, lag=100)
    backend.delete("key")
    assert ttls(server) == [70, 170, 170]

    backend.delete_many(MANY_KEYS)
    assert server.ask("TTL", f"dcc::1:{MANY_KEYS[-1]}") > 100


def test_result_from_a_snapshot_loses_to_a_delete_whose_tombstone_has_expired(server, backend, cache, engine):
    track_transactions(cache, engine, lag=30)
    backend.delete("deleted")
    assert server.ask("DEL", "dcc::1:deleted")

    def read():
        with engine.connect() as connection:
            return connection.scalar(sqlalchemy.text("SELECT 1"))

    for key in (":1:deleted", ":1:unchanged"):
        assert cache.get_or_compute(key, read, ttl=60) == 1
    assert (":1:deleted" in cache, ":1:unchanged" in cache) == (False, True)
