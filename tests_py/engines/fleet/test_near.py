"""The near cache answers reads without a round trip, as long as its entries are known to be current.

With servers and processes that are killed, paused and partitioned, each answer is compared with the writes
acknowledged two seconds before: tests_py/faults.
"""

import os
import time
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import Cache, NearStats
from support import servers
from support.connecting import Connect, wait_until_live
from support.helpers import wait_until
from support.programs import RunProgram
from support.shifted_clock import NEEDS_A_SHIM, run_shifted


@pytest.fixture
def connect(connect: Connect) -> Connect:
    """Caches that share their entries, as those of other processes do."""
    prefix = f"near-{os.getpid()}-{time.monotonic_ns()}:"

    def connect_shared(*urls: str, **options: Any) -> Cache[Any]:
        return connect(urls or [server.url for server in servers.three()], prefix=prefix, **options)

    return connect_shared


def near(cache: Cache[Any]) -> NearStats:
    stats = cache.stats().near
    assert stats is not None
    return stats


def hears_all(cache: Cache[Any]) -> None:
    """Waits until it is told of all changes."""
    wait_until(lambda: near(cache).hears_all and near(cache).trusted)


def steady_reader(connect: Connect, entries: dict[str, Any]) -> Cache[Any]:
    """A client whose near cache stays trusted if a heartbeat is late. No invalidation of the entries is under way."""
    writer = connect(near=None)
    wait_until_live(writer)
    writer.put_many(entries, 1)

    cache = connect(staleness=60)
    hears_all(cache)
    return cache


def test_near_cache_serves_repeated_reads_until_another_client_writes(connect: Connect) -> None:
    one, other = connect(), connect()
    one.put("key", "old", 1)
    hears_all(other)
    wait_until(lambda: other.get("key") == ("old", 1) and near(other).hits > 0)
    one.put("key", "new", 2)
    wait_until(lambda: other.get("key") == ("new", 2))
    one.remove("key", 3)
    wait_until(lambda: other.get("key") == (None, -1))


def test_a_miss_is_cached_until_another_client_puts_the_key(connect: Connect) -> None:
    one, other = connect(), connect()
    hears_all(other)
    wait_until(lambda: other.get("key") == (None, -1) and near(other).misses > 0)
    one.put("key", "new", 0)
    wait_until(lambda: other.get("key") == ("new", 0))


def test_a_client_reads_its_own_writes_at_once(connect: Connect) -> None:
    cache = connect()
    hears_all(cache)
    for number in range(500):
        cache.put("key", number, number)
        assert cache.get("key") == (number, number)
        assert cache.get("key") == (number, number)
        if number % 5 == 0:
            cache.remove("key", number)
            assert cache.get("key") == (None, -1)
    assert cache.touch("key", ttl=100)
    assert (cache.ttl("key") or 0) > 70


def test_get_many_requests_only_keys_that_the_near_cache_lacks(connect: Connect) -> None:
    cache = steady_reader(connect, {f"key {number}": number for number in range(100)})
    half = [f"key {number}" for number in range(50)]
    wait_until(lambda: len(cache.get_many(half)) == 50 and near(cache).keys >= 50)
    before = near(cache).hits
    found = cache.get_many([*half, "key 99", "absent"])
    assert found == {f"key {number}": (number, 1) for number in [*range(50), 99]}
    assert near(cache).hits >= before + 50


def test_each_get_counts_once_with_or_without_a_near_hit(connect: Connect) -> None:
    cache = steady_reader(connect, {"key": 1})
    before = cache.stats()
    for _ in range(100):
        cache.get("key")
        cache.get("absent")
    stats = cache.stats()
    assert (stats.hits - before.hits, stats.misses - before.misses) == (100, 100)
    assert near(cache).hits > 50


def test_each_get_reaches_a_server_without_a_near_cache(connect: Connect) -> None:
    cache = connect(near=None)
    cache.put("key", 1, 1)
    assert cache.get("key") == (1, 1)
    stats = cache.stats()
    assert (stats.near, stats.staleness, cache.explain("key").near) == (None, None, None)


def test_quorum_read_bypasses_the_near_cache(connect: Connect) -> None:
    cache = connect(replicas=2)
    cache.put("key", 1, 1)
    hears_all(cache)
    wait_until(lambda: cache.get("key") == (1, 1) and near(cache).hits > 0)
    before = near(cache).hits
    assert cache.get("key", read_quorum="all") == (1, 1)
    assert near(cache).hits == before


def test_explain_does_not_promise_a_near_value_whose_tag_was_cleared(connect: Connect) -> None:
    cache = connect()
    cache.get_or_compute("key", lambda: 1, ttl=600, tags=["tag"])
    hears_all(cache)
    wait_until(lambda: cache.get_value("key") == 1 and "a get returns it" in str(cache.explain("key")))
    cache.clear_tag("tag")
    explained = str(cache.explain("key"))
    assert ("a get misses" in explained, "a get returns it" in explained) == (True, False)


def test_explain_describes_the_near_cache_entry(connect: Connect) -> None:
    cache = steady_reader(connect, {"key": 1})
    assert cache.explain("key").near == "no entry, so a get asks the servers"
    wait_until(
        lambda: (
            cache.get("key") == (1, 1)
            and str(cache.explain("key").near).startswith("has the value, at most ")
            and str(cache.explain("key").near).endswith(" s behind the servers, and a get returns it")
        )
    )
    assert "near cache: has the value" in str(cache.explain("key"))


def test_near_cache_is_audited_against_the_servers(connect: Connect) -> None:
    cache = connect()
    cache.put("key", 1, 1)
    hears_all(cache)

    def was_compared() -> bool:
        for _ in range(1000):
            cache.get("key")
        staleness = cache.stats().staleness
        return staleness is not None and staleness.compared > 0

    wait_until(was_compared)
    staleness = cache.stats().staleness
    assert staleness is not None
    assert (staleness.stale, staleness.max) == (0, 0.0)
    assert "dcc_stale_seconds_count" in cache.metrics()


@pytest.mark.parametrize("what", ["FLUSHALL", "CLIENT KILL TYPE normal"])
def test_a_flush_or_a_lost_connection_empties_the_near_cache(what: str, connect: Connect) -> None:
    server = servers.Server()
    cache = connect(server.url, replicas=1)
    cache.put("key", 1, 1)
    hears_all(cache)
    wait_until(lambda: cache.get("key") == (1, 1) and near(cache).hits > 0)
    server.ask(*what.split())
    if what == "FLUSHALL":
        wait_until(lambda: cache.get("key") == (None, -1))
    else:
        wait_until(lambda: near(cache).emptied > 1)
        hears_all(cache)
        wait_until(lambda: cache.get("key") == (1, 1))
    server.kill()


@pytest.mark.fault
def test_without_tracking_near_cache_entries_expire_early(connect: Connect) -> None:
    server = servers.Server()
    server.ask("ACL", "SETUSER", "app", "on", "nopass", "~*", "&*", "+@all", "-client|tracking")
    url = server.url.replace("unix://", "unix://app:any@")
    one, other = connect(server.url, near=None), connect(url, staleness=1.0)
    one.put("key", "old", 1)
    assert other.get("key") == ("old", 1)
    wait_until(lambda: other.get("key") == ("old", 1) and near(other).trusted)
    assert not near(other).hears_all
    one.put("key", "new", 2)
    written = time.monotonic()
    wait_until(lambda: other.get("key") == ("new", 2))
    assert time.monotonic() - written < 5
    # It goes on to be of use.
    for _ in range(5):
        before = near(other).hits
        wait_until(lambda before=before: other.get("key") == ("new", 2) and near(other).hits > before + 20, seconds=5)
        time.sleep(0.5)
    server.kill()


def test_the_near_cache_answers_for_a_while_when_the_only_server_dies(connect: Connect) -> None:
    server = servers.Server()
    # A late invalidation of the cache's own put would drop the entry.
    with connect(server.url, near=None) as writer:
        writer.put("key", 1, 1)
    cache = connect(server.url, staleness=30.0)
    hears_all(cache)
    wait_until(lambda: cache.get("key") == (1, 1) and near(cache).hits > 0)
    server.kill()
    wait_until(lambda: cache.servers()[0].state == "down")
    assert cache.get("key") == (1, 1)
    assert cache.get("another") == (None, -1)
    server.start()
    wait_until(lambda: cache.get("key") == (None, -1), seconds=20)
    server.kill()


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"near": "1 KiB"}, ValueError),
        ({"near": "much"}, ValueError),
        ({"near": 1.5}, TypeError),
        ({"staleness": 0.01}, ValueError),
        ({"staleness": None, "near_ttl": -1}, ValueError),
        ({"staleness": "2s"}, TypeError),
    ],
    ids=str,
)
def test_a_wrong_argument_is_refused(arguments: dict[str, Any], error: type[Exception], connect: Connect) -> None:
    with pytest.raises(error, match=r"near|staleness"):
        connect(**arguments)


def test_a_forked_child_receives_its_own_invalidations(run_program: RunProgram) -> None:
    server = servers.Server()
    program = f"""
        import os, time
        from distributed_consistent_cache import Cache
        cache = Cache.connect({server.url!r}, timeout=20)
        cache.put("key", "old", 1)
        def wait(what):
            until = time.monotonic() + 20
            while not what():
                assert time.monotonic() < until
                time.sleep(0.01)
        wait(lambda: cache.get("key") == ("old", 1) and cache.stats().near.hits)
        read, write = os.pipe()
        child = os.fork()
        if child == 0:
            os.read(read, 1)
            assert cache.get("key") == ("new", 2), cache.get("key")
            hits = cache.stats().near.hits
            wait(lambda: cache.get("key") == ("new", 2) and cache.stats().near.hits > hits)
            os._exit(0)
        cache.put("key", "new", 2)
        os.write(write, b".")
        print(os.waitpid(child, 0)[1])
        cache.close()
    """
    assert run_program(program).split() == ["0"]
    server.kill()


CLOCK_IS_SET = """
    import os, sys, time
    from distributed_consistent_cache import Cache
    url, seconds = sys.argv[1:]
    with Cache.connect(url, prefix=f"set {seconds}:") as cache, Cache.connect(url, prefix=f"set {seconds}:") as other:
        cache.put("key", "old")
        cache.put("short", 1, ttl=2)
        until = time.monotonic() + 30
        while cache.stats().near.hits < 10 and time.monotonic() < until:
            cache.get("key"), cache.get("short")
        assert cache.stats().near.hits >= 10
        open(os.environ["SHIFT_FILE"], "w").write(seconds)
        assert cache.get("key")[0] == "old"
        assert other.put("key", "new")
        time.sleep(2)
        assert cache.get("key")[0] == "new", "staleness is 2 seconds by any clock"
        assert cache.get("short") == (None, -1)
        assert cache.put("key", "newer") and other.get("key", read_quorum="all")[0] == "newer"
"""


@pytest.mark.slow
@NEEDS_A_SHIM
@pytest.mark.parametrize("seconds", [-600, 86_400])
def test_setting_the_clock_does_not_make_the_near_cache_staler(seconds: int, tmp_path: Path) -> None:
    run_shifted(CLOCK_IS_SET, tmp_path, servers.three()[0].url, str(seconds))


@pytest.mark.fault
def test_removed_server_is_no_longer_tracked(connect: Connect) -> None:
    stays, leaves = servers.Server(), servers.Server()
    cache = connect(stays.url, leaves.url, replicas=1)
    wait_until(lambda: b"-near" in leaves.ask("CLIENT", "LIST"))
    cache.remove_server(next(server.id for server in cache.servers() if server.address == leaves.url))
    cache.sync()
    wait_until(lambda: b"-near" not in leaves.ask("CLIENT", "LIST"))
    stays.kill()
    leaves.kill()
