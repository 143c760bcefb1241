"""For a while, a server's name leads to another server, as when an IP address is reused and DNS lags."""

import asyncio
import contextlib
import functools
import re
from pathlib import Path

import pytest

from distributed_consistent_cache import AsyncCache, CacheError
from support.connecting import wait_until_live
from support.helpers import run_background_ticks, wait_until

KEYS = [f"key:{number}" for number in range(30)]


class Site:
    """Servers behind names that can be pointed elsewhere, and a client that has stored the site's name in each key."""

    def __init__(self, name, servers, connect):
        self.name = name
        self.servers = sorted(servers, key=lambda server: server.url)
        self.urls = [f"{server.url}-name" for server in self.servers]
        for index, server in enumerate(self.servers):
            self.point(index, server)

        self.connect = lambda: connect(self.urls, prefix="dcc:")
        self.cache = self.connect()
        wait_until_live(self.cache)
        self.cache.clear()
        self.cache.put_many(dict.fromkeys(KEYS, name))
        assert values(self.cache) == {name}

    def point(self, index, server):
        """Changes where a name leads. Open connections stay."""
        new = Path(f"{self.servers[index].socket}-new")
        new.symlink_to(server.socket)
        new.replace(f"{self.servers[index].socket}-name")

    def mislead(self, server, index=0):
        self.point(index, server)
        self.servers[index].ask("CLIENT", "KILL", "TYPE", "normal")

    def assert_recovers(self, cache):
        self.point(0, self.servers[0])
        wait_until(lambda: run_background_ticks(cache) or {server.state for server in cache.servers()} == {"live"})
        assert [server.address for server in cache.servers()] == self.urls
        assert values(cache) == {self.name}

        cache.put_many({f"later:{key}": 1 for key in KEYS})
        assert self.servers[0].ask("KEYS", "dcc:later:*")


@pytest.fixture(params=["plain", pytest.param("near cache and full servers", marks=pytest.mark.timing)])
def site(request, start_server, connect):
    def start_full():
        # It evicts the filler first, so that a test can tell a lost value from an evicted one.
        server = start_server("--maxmemory", "8mb", "--maxmemory-policy", "volatile-ttl")
        server.ask("EVAL", "for n = 1, 900 do redis.call('SETEX', n, 600, string.rep('x', 10000)) end", 0)
        wait_until(lambda: server.ask("DBSIZE") < 900)
        return server

    is_plain = request.param == "plain"
    start = start_server if is_plain else start_full
    connect = functools.partial(connect, near=None) if is_plain else connect
    return lambda name, count=3: Site(name, [start() for _ in range(count)], connect)


def values(cache):
    return {cache.get_value(key) for key in KEYS}


def wait_until_seconds_old(server):
    wait_until(lambda: not re.search(rb"uptime_in_seconds:[0-2]\r", server.ask("INFO", "server")))


def contents(server):
    names = [name for name in server.ask("KEYS", "*") if name.startswith((b"dcc:key", b"dcc:~ring"))]
    return {name: server.ask("GET", name) for name in names}, server.ask("HMGET", "dcc:~ledger", "cleared", "filled")


@pytest.mark.parametrize("client", ["running", "async", "new"])
def test_client_neither_takes_from_another_fleet_nor_gives_to_it(site, client, caplog):
    sites = [site("production"), site("staging")]

    # One of the two has the higher member list, and one the later clear and values.
    for ours, theirs in (sites, sites[::-1]):
        before = contents(theirs.servers[1])
        ours.mislead(theirs.servers[1])
        cache = ours.connect() if client == "new" else ours.cache

        written = dict.fromkeys(KEYS[::2], ours.name)
        if client == "async":
            asyncio.run(AsyncCache(cache).put_many(written))
        else:
            cache.put_many(written)
        assert values(cache) == {ours.name}
        run_background_ticks(cache)

        assert cache.servers()[0].state == "down"
        assert contents(theirs.servers[1]) == before
        ours.assert_recovers(cache)
    wait_until(lambda: "check DNS" in caplog.text)


def test_two_wrong_names_in_turn_are_no_majority(site):
    theirs = site("production")
    ours = site("staging")
    before = contents(theirs.servers[1])

    for index in 0, 1:
        ours.mislead(theirs.servers[1], index)
        ours.cache.put_many(dict.fromkeys(KEYS, ours.name))
        ours.point(index, ours.servers[index])
        ours.assert_recovers(ours.cache)
    assert contents(theirs.servers[1]) == before


def test_wrong_name_that_now_leads_nowhere_is_no_part_of_a_majority(site):
    theirs = site("production")
    ours = site("staging")
    before = contents(theirs.servers[1])

    def is_refused():
        run_background_ticks(ours.cache)
        return "does not belong to" in ours.cache.servers()[0].trouble

    ours.mislead(theirs.servers[1])
    wait_until(is_refused)
    Path(f"{ours.servers[0].socket}-name").unlink()
    wait_until(lambda: not is_refused())
    run_background_ticks(ours.cache)

    ours.mislead(theirs.servers[1], 1)
    for key in KEYS:
        with contextlib.suppress(CacheError):
            ours.cache.put(key, ours.name)
    assert contents(theirs.servers[1]) == before


@pytest.mark.fault
@pytest.mark.parametrize("connection", ["stays open", "ends"])
def test_client_returns_from_an_empty_server_and_its_member_gets_the_missed_writes(site, start_server, connection):
    ours = site("production")
    empty = start_server()
    if connection == "ends":
        wait_until_seconds_old(ours.servers[0])
    ours.mislead(empty)
    wait_until(lambda: run_background_ticks(ours.cache) or empty.ask("HEXISTS", "dcc:~ledger", "filled"))
    wait_until(lambda: ours.cache.sync().converged)

    # Another repairer holds the lease, so no scrub finds the old values.
    for server in (empty, *ours.servers):
        server.ask("SET", "dcc:~repairs", 1)
    ours.name = "changed"
    ours.cache.put_many(dict.fromkeys(KEYS, ours.name))

    ours.point(0, ours.servers[0])
    if connection == "ends":
        empty.ask("CLIENT", "KILL", "TYPE", "normal")
    other = ours.connect()
    wait_until(lambda: other.servers()[0].state == "behind")
    wait_until(lambda: values(other) == {ours.name})

    for server in ours.servers:
        server.ask("DEL", "dcc:~repairs")
    ours.assert_recovers(ours.cache)


@pytest.mark.fault
@pytest.mark.parametrize("count", [1, 2], ids=["single server", "restarted member"])
def test_fleet_does_not_take_over_a_server_of_another_cache_that_is_not_in_sync(site, count):
    theirs = site("production", count)
    ours = site("staging")
    target = theirs.servers[0]
    theirs.cache.close()
    if count == 1:
        wait_until_seconds_old(target)
        run_background_ticks(ours.cache)
    else:
        target.ask("SAVE")
        target.kill()
        target.start(saved=True)
    before = contents(target)

    ours.mislead(target)
    ours.cache.put_many(dict.fromkeys(KEYS, ours.name))
    run_background_ticks(ours.cache)
    assert contents(target) == before
    ours.assert_recovers(ours.cache)


@pytest.mark.fault
def test_client_of_a_single_server_does_not_move_to_a_fleet(site):
    theirs = site("production")
    ours = site("staging", 1)
    before = contents(theirs.servers[0])

    ours.mislead(theirs.servers[0])
    with contextlib.suppress(CacheError):
        ours.cache.set(KEYS[0], ours.name)
    run_background_ticks(ours.cache)

    assert "does not belong to" in ours.cache.servers()[0].trouble
    assert contents(theirs.servers[0]) == before
    ours.assert_recovers(ours.cache)


@pytest.mark.parametrize("client", ["running", "new"])
def test_writes_reach_a_member_whose_name_has_led_to_another_member(site, client):
    ours = site("production")
    ours.mislead(ours.servers[1])
    cache = ours.connect() if client == "new" else ours.cache

    ours.name = "changed"
    cache.put_many(dict.fromkeys(KEYS, ours.name))
    run_background_ticks(cache)

    assert "it is the same server as" in cache.servers()[0].trouble
    ours.assert_recovers(cache)


@pytest.mark.fault
def test_two_names_of_a_restarted_server_are_dialled_again(site):
    ours = site("production")
    ours.servers[1].kill()
    ours.mislead(ours.servers[1])
    ours.servers[1].start()
    wait_until(lambda: any("same server" in line for server in ours.cache.servers() for line in server.advice))

    ours.point(0, ours.servers[0])
    ours.cache.put_many(dict.fromkeys(KEYS, ours.name))
    ours.assert_recovers(ours.cache)
