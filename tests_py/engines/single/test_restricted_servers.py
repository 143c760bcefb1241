"""A server that lacks a feature, or refuses writes, still serves as much as it can."""

import asyncio
import random
import threading
from pathlib import Path

import pytest

from distributed_consistent_cache import AsyncCache, Cache, CacheError
from support import outside
from support.connecting import open_cache
from support.helpers import wait_until
from support.rewriting_proxy import RewritingProxy


def check_every_kind_of_call(url):
    """Two clients use one cache, and each sees the other's writes and invalidations."""
    with open_cache(url, staleness=0.5) as one, open_cache(url, staleness=0.5) as other:
        assert one.put_many({f"key {number}": number for number in range(150)}) == []
        assert len(other.get_many([f"key {number}" for number in range(150)])) == len(other) == 150
        assert (one.add("new", 1), other.add("new", 2), one.incr("new"), other.touch("new", 60)) == (
            True,
            False,
            2,
            True,
        )
        assert one.get_or_compute("page", lambda: "old", ttl=60, tags=["shop"]) == other.get("page")[0] == "old"
        one.clear_tag("shop")
        wait_until(lambda: other.get("page") == (None, -1))
        assert asyncio.run(AsyncCache(one).remove("key 1"))
        wait_until(lambda: other.get("key 1") == (None, -1))
        one.clear()
        assert other.put("after", 1)
        assert (other.get("key 2"), one.get("after")[0]) == ((None, -1), 1)


def as_user(server):
    return server.url.replace("unix://", "unix://app:sesame@")


def user(*denied):
    return ("--user", "app", "on", ">sesame", "~*", "+@all", *denied)


def test_near_cache_entries_expire_early_without_tracking(start, caplog):
    server = start(*user("-client|tracking"))
    check_every_kind_of_call(as_user(server))
    wait_until(lambda: "CLIENT TRACKING is unavailable, so near-cache entries expire after 0.25 s" in caplog.text)


@pytest.mark.parametrize("denied", ["-info", "-config"])
def test_cache_works_without_an_optional_command(start, denied):
    check_every_kind_of_call(as_user(start(*user(denied))))


def test_server_without_info_stays_usable_when_it_cannot_start_a_fleet(start, connect):
    with connect(as_user(start(*user("-info")))) as cache:
        with pytest.raises(CacheError, match="run_id"):
            cache.add_server(as_user(start(*user())))
        assert cache.put("key", 1)


def test_cache_works_without_the_time_command_and_reports_it(start, connect):
    server = start("--rename-command", "TIME", "")
    check_every_kind_of_call(server.url)
    with connect(server.url) as cache:
        assert any("TIME is unavailable" in advice for advice in cache.servers()[0].advice)


@pytest.mark.parametrize(
    ("pattern", "replacement"),
    [(rb"run_id:", rb"xxx_id:"), (rb"\*2\r\n\$10\r\n(\d{10})\r\n\$\d\r\n(\d+)\r\n", rb"*2\r\n:\1\r\n:\2\r\n")],
    ids=["no run_id", "TIME as integers"],
)
def test_cache_works_on_a_server_with_other_replies(start, pattern, replacement, connect):
    with RewritingProxy(start(), pattern, replacement) as proxy:
        check_every_kind_of_call(proxy.url)
        assert proxy.rewrites > 0
        with connect(proxy.url) as cache:
            assert cache.servers()[0].advice == []


@pytest.mark.slow
def test_cache_works_behind_a_proxy_that_looks_standalone_and_enforces_slots(start):
    server = start("--cluster-enabled", "yes")
    server.ask("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    wait_until(lambda: b"cluster_state:ok" in server.ask("CLUSTER", "INFO"))
    with RewritingProxy(server, rb"mode\r\n\$7\r\ncluster", rb"mode\r\n$10\r\nstandalone") as proxy:
        check_every_kind_of_call(proxy.url)
    assert b"errorstat_CROSSSLOT" in server.ask("INFO", "errorstats")
    assert b"cluster|slots" not in server.ask("INFO", "commandstats")


@outside.needs("redis 6.2")
def test_cache_works_on_redis_6_2(start, connect):
    server = start("--maxmemory-policy", "noeviction", executable=outside.REDIS_6_2)
    check_every_kind_of_call(server.url)
    with connect(server.url) as cache:
        assert cache.servers()[0].version.startswith("redis 6.2")
        assert cache.put("kept", 1)
        server.ask("CONFIG", "SET", "maxmemory", 1)
        with pytest.raises(CacheError, match="maxmemory"):
            cache.put("more", 1)
        assert cache.get("kept", read_quorum="one")[0] == 1


def cannot_save(server):
    Path(server.folder.name, "dump.rdb").mkdir()
    server.ask("CONFIG", "SET", "save", "3600 1")
    server.ask("BGSAVE")
    wait_until(lambda: b"rdb_last_bgsave_status:err" in server.ask("INFO", "persistence"))


def lacks_replicas(server):
    server.ask("CONFIG", "SET", "min-replicas-to-write", 1)


def is_full(server):
    server.ask("CONFIG", "SET", "maxmemory-policy", "noeviction", "maxmemory", 1)


@pytest.mark.parametrize("servers_in_use", [1, 2])
@pytest.mark.parametrize(
    ("trouble", "advice"),
    [(cannot_save, "stop-writes-on-bgsave-error"), (lacks_replicas, "min-replicas-to-write"), (is_full, "maxmemory")],
)
def test_server_that_refuses_writes_is_still_read(start, servers_in_use, trouble, advice, connect):
    all_servers = [start() for _ in range(servers_in_use)]
    urls = [server.url for server in all_servers]
    with connect(urls, near=None) as cache:
        assert cache.put("kept", "Ada")
        for server in all_servers:
            trouble(server)
        with pytest.raises(CacheError, match=advice):
            cache.put("new", 1)
        assert cache.get("kept")[0] == "Ada"
        assert cache.get_or_compute("computed", lambda: 7, ttl=60) == 7
        wait_until(lambda: any(advice in line for line in cache.servers()[0].advice))
        assert [server.state for server in cache.servers()] == ["live"] * servers_in_use
    with connect(urls) as late:
        assert late.get("kept")[0] == "Ada"


def test_read_only_client_gets_advice_about_refused_writes(start, connect):
    server = start()
    lacks_replicas(server)
    with connect(server.url) as cache:
        wait_until(lambda: any("min-replicas-to-write" in line for line in cache.servers()[0].advice))


def test_reads_do_not_wait_behind_a_paused_write(start):
    server = start()
    with Cache.connect(server.url, timeout=60, near=None) as cache:
        assert cache.put("kept", "Ada")
        server.ask("CLIENT", "PAUSE", 60_000, "WRITE")
        writer = threading.Thread(target=cache.put, args=("new", random.randbytes(8)))
        writer.start()
        wait_until(lambda: b"blocked_clients:0" not in server.ask("INFO", "clients"))
        assert (cache.get("kept")[0], asyncio.run(AsyncCache(cache).get("kept"))[0]) == ("Ada", "Ada")
        assert writer.is_alive()
        server.ask("CLIENT", "UNPAUSE")
        writer.join()
        assert "new" in cache


def test_denied_read_is_a_miss_with_advice_and_other_calls_work(start, connect):
    server = start(*user())
    with connect(as_user(server), near=None) as cache:
        assert cache.put("kept", "Ada")
        server.ask("ACL", "SETUSER", "app", "-getrange")
        assert cache.ttl("kept") == -1
        assert cache.get("kept")[0] == "Ada"
        assert any("ACL SETUSER" in line for line in cache.servers()[0].advice)
