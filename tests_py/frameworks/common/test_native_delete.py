"""A framework's delete runs no script, and leaves what the script would have left."""

import re

import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache._core import _GuardOps
from distributed_consistent_cache.contrib import cachelib
from distributed_consistent_cache.contrib.django import Cache as Backend
from support import servers
from support.connecting import TIMEOUT_SECONDS
from support.rewriting_proxy import RewritingProxy

OPTIONS = {"timeout": TIMEOUT_SECONDS, "signing_key": "a key for these tests"}


@pytest.fixture
def server():
    server = servers.Server("--maxmemory-policy", "noeviction")
    yield server
    server.kill()


@pytest.fixture
def backend(server):
    backend = Backend(server.url, {"OPTIONS": OPTIONS})
    yield backend
    backend.cache.close()


@pytest.fixture
def cache(server):
    with Cache.connect(server.url, near=None, **OPTIONS) as cache:
        yield cache


def scripts_on(server, key):
    commands = (entry[3] for entry in server.ask("SLOWLOG", "GET", 10_000))
    return [words for words in commands if words[0].lower() == b"evalsha" and any(key in word for word in words)]


def test_delete_runs_no_script(server, backend):
    flask = cachelib.Cache(server.url, **OPTIONS)
    backend.set("doomed", 1)
    flask.set("doomed", 1)
    server.ask("CONFIG", "SET", "slowlog-log-slower-than", 0)

    with flask.cache:
        assert [one.delete("doomed") for one in (backend, backend, flask, flask)] == [True, False, True, False]
        assert (backend.get("doomed"), flask.get("doomed")) == (None, None)
    assert scripts_on(server, b"doomed") == []


def test_delete_of_a_value_with_an_explicit_timestamp_rejects_only_older_timestamps(backend, cache):
    later = cache.now() + 3_600_000_000
    for key, timestamp in (("numbered", 7), ("postdated", later)):
        assert cache.put(f":1:{key}", "old", timestamp)
        assert backend.delete(key)
        assert (cache.put(f":1:{key}", "older", timestamp - 1), cache.put(f":1:{key}", "new", timestamp + 1)) == (
            False,
            True,
        )


def test_delete_of_a_cleared_key_returns_false_and_leaves_a_tombstone(backend, cache):
    backend.set("key", "old")
    cache.clear()

    assert not backend.delete("key")
    (last,) = _GuardOps.last_writes(cache, [":1:key"]).writes
    assert last.is_remove


def test_delete_invalidates_a_running_fill_and_the_results_that_used_its_key(backend, cache):
    def compute():
        backend.delete("filled")
        return "outdated"

    assert cache.get_or_compute(":1:filled", compute, ttl=60) == "outdated"
    cache.get_or_compute("outer", lambda: cache.get_or_compute(":1:inner", int, ttl=60), ttl=60)
    assert backend.delete("inner")
    assert cache.get_many([":1:filled", "outer"]) == {}


def test_delete_works_on_a_full_server(server, backend):
    backend.set("key", 1)
    server.ask("CONFIG", "SET", "maxmemory", 1)
    assert (backend.delete("key"), backend.get("key"), backend.delete("key")) == (True, None, False)


class WithoutGetOption(RewritingProxy):
    """Stands in for a server before Redis 6.2."""

    def __init__(self, server):
        super().__init__(server, rb"(?!)", b"")

    def forward(self, data):
        return data.replace(b"GET\r\n$2\r\nPX", b"GOT\r\n$2\r\nPX")


def test_delete_works_on_a_server_whose_set_command_lacks_the_get_option(server):
    with WithoutGetOption(server) as proxy:
        backend = Backend(proxy.url, {"OPTIONS": OPTIONS})
        with backend.cache:
            backend.set_many({"first": 1, "second": 2})
            server.ask("CONFIG", "RESETSTAT")
            assert (backend.delete("first"), backend.delete("second")) == (True, True)
            assert backend.get_many(["first", "second"]) == {}

    # Only the two commands of the first delete have failed. Before 7.2, Redis also refuses a `CLIENT` option whenever a
    # background thread connects.
    stats = server.ask("INFO", "commandstats")
    errors = re.findall(rb"cmdstat_(?!client)(\S+):\S*rejected_calls=(\d+),failed_calls=(\d+)", stats)
    assert [row for row in errors if row[1:] != (b"0", b"0")] == [(b"set", b"0", b"2")]
