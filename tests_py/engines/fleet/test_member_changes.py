"""A change of a fleet's members always has a way forward, and the rebalance holds up no other work."""

import json
import threading
import time
from pathlib import Path

import pytest

from distributed_consistent_cache import CacheError, NoLiveNodeError, QuorumError
from distributed_consistent_cache._core import _ServerOps
from faults.proxy import Proxy
from support.helpers import wait_until
from support.in_process import dccache

ROWS = {f"row:{number}": number for number in range(200)}


@pytest.fixture
def start_fleet(start_server, connect):
    """Returns a filled cache, and its servers in the order of their ids."""

    def start(count, **options):
        servers = sorted((start_server() for _ in range(count)), key=lambda server: server.url)
        cache = connect([server.url for server in servers], near=None, **options)
        assert cache.sync().converged
        assert cache.put_many(ROWS, 1) == []
        return cache, servers

    return start


def addresses(cache):
    return {server.address for server in cache.servers()}


def test_all_old_servers_can_be_removed_right_after_a_join_but_the_last_server_cannot(start_fleet, start_server):
    cache, _ = start_fleet(2)
    added = cache.add_server(start_server().url)
    cache.remove_server(0)
    cache.remove_server(1)

    with pytest.raises(ValueError, match="add another first"):
        cache.remove_server(added)
    assert len(cache.get_many(ROWS)) == len(ROWS)


def test_member_at_a_new_address_is_not_added_a_second_time(start_fleet, connect):
    cache, (moved, other, _) = start_fleet(3)
    cache.close()
    moved.socket = str(Path(moved.socket).rename(f"{moved.socket}-moved"))

    with pytest.raises(NoLiveNodeError, match="it is server 0 under another address"):
        connect(other.url).add_server(moved.url)
    assert moved.ask("KEYS", "dcc:row:*")


@pytest.mark.fault
def test_add_server_names_the_dead_one_of_two_servers_and_works_once_that_is_removed(start_fleet, start_server, caplog):
    cache, (dead, kept) = start_fleet(2)
    spare = start_server()
    dead.kill()

    with pytest.raises(QuorumError, match=f"server 0, {dead.url}.* remove them first.* force=True"):
        cache.add_server(spare.url)
    cache.remove_server(0)
    cache.add_server(spare.url)

    wait_until(lambda: addresses(cache) == {kept.url, spare.url})
    wait_until(lambda: "too few servers are left" in caplog.text)
    assert len(cache.get_many(ROWS)) == len(ROWS)


@pytest.mark.fault
def test_lost_majority_is_replaced_by_force(start_fleet, start_server):
    cache, (*lost, kept) = start_fleet(3)
    surviving = {key for key in ROWS if 2 in cache.owners(key)}
    spare = start_server()
    for server in lost:
        server.kill()

    cache.add_server(spare.url, force=True)
    cache.remove_server(0, force=True)
    cache.remove_server(1, force=True)

    wait_until(lambda: addresses(cache) == {kept.url, spare.url})
    assert set(cache.get_many(ROWS)) == surviving
    assert {cache.incr(f"visits:{number}") for number in range(30)} == {1}


@pytest.mark.fault
def test_dead_server_is_removed_only_by_force_if_no_member_list_was_ever_stored(start_server, connect):
    dead, kept = sorted((start_server(), start_server()), key=lambda server: server.url)
    dead.kill()
    cache = connect([dead.url, kept.url])
    assert cache.put("key", "value", 1)
    assert cache.add("lock", "held")
    assert cache.incr("visits") == 1

    with pytest.raises(NoLiveNodeError, match=r"has the member list .* force=True"):
        cache.remove_server(0)
    cache.remove_server(0, force=True)

    wait_until(lambda: addresses(cache) == {kept.url})


@pytest.mark.fault
def test_fleet_remove_command_needs_force_if_the_leaving_server_dies_with_the_only_replicas(start_fleet):
    cache, (leaving, kept) = start_fleet(2, replicas=1)
    cache.remove_server(0)
    cache.close()
    leaving.kill()

    waiting = dccache("fleet", "remove", "0", "--server", kept.url)
    assert waiting.returncode == 3
    assert "`dccache fleet remove 0 --force`" in " ".join(waiting.stdout.split())

    forced = json.loads(dccache("fleet", "remove", "0", "--force", "--json", "--server", kept.url).stdout)
    assert (forced["well"], forced["keys_lost"], len(forced["servers"])) == (True, True, 1)
    assert "are lost" in forced["warnings"][0]


@pytest.mark.timing
def test_removing_a_briefly_stalled_server_loses_no_key(start_fleet):
    cache, (leaving, kept) = start_fleet(2, replicas=1, timeout=0.25)
    leaving.stop()
    threading.Timer(2, leaving.resume).start()

    assert not _ServerOps.remove_server(cache, 0)

    wait_until(lambda: addresses(cache) == {kept.url})
    assert len(cache.get_many(ROWS)) == len(ROWS)


class EndlessScans(Proxy):
    """While `is_endless`, the last page of a scan leads to another, as if the server had no end of keys."""

    is_endless = False
    pages = 0

    def rewrite(self, piece):
        last_page = b"*2\r\n$1\r\n0\r\n*"
        if not self.is_endless or last_page not in piece:
            return piece

        self.pages += 1
        time.sleep(0.01)
        return piece.replace(last_page, b"*2\r\n$1\r\n1\r\n*")


@pytest.mark.fault
def test_lease_is_renewed_and_a_remove_is_retried_during_a_repair(start_server, connect):
    scanned = start_server()
    other = start_server()

    def lease_ms():
        return max(server.ask("PTTL", key) for server in (scanned, other) for key in server.ask("KEYS", "*~fills:*"))

    def wait_for_renewal():
        first_end = time.monotonic() + lease_ms() / 1000
        wait_until(lambda: time.monotonic() + lease_ms() / 1000 > first_end + 2)
        return "renewed"

    with EndlessScans(scanned.socket, f"{scanned.socket}-proxy") as proxy:
        cache = connect([f"{scanned.url}-proxy", other.url], replicas=1)
        assert cache.sync().converged
        key = next(key for key in ROWS if cache.put(key, "old") and other.ask("EXISTS", f"dcc:{key}"))
        proxy.is_endless = True
        scanned.ask("DEL", "dcc:~ledger")
        wait_until(lambda: proxy.pages > 100)

        assert cache.get_or_compute("report", wait_for_renewal, ttl=60) == "renewed"

        old = other.ask("GET", f"dcc:{key}")
        other.ask("CONFIG", "SET", "min-replicas-to-write", 1)
        with pytest.raises(CacheError):
            cache.remove(key, write_quorum=1)
        other.ask("CONFIG", "SET", "min-replicas-to-write", 0)
        wait_until(lambda: other.ask("GET", f"dcc:{key}") != old)
        assert "cold" in [server.state for server in cache.servers()]
