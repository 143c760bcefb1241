"""Losses that no journal can repair make computed results misses, however little the server says about them."""

import re

import pytest

from faults.proxy import Proxy
from support.helpers import wait_until
from support.servers import free_port

METADATA = "dcc:~ledger"
WITHOUT_INFO = ("--user", "default", "on", "nopass", "~*", "&*", "+@all", "-info")


class WithoutRunId(Proxy):
    """Like Dragonfly, it reports a replication id but no `run_id`."""

    def rewrite(self, piece):
        return piece.replace(b"run_id:", b"absent:")


def lose_a_remove(site, connect):
    """Takes a snapshot of a result, which a process then removes before it ends."""
    with connect() as writer:
        writer.put("session", "kept")
        writer.get_or_compute("price", lambda: "old", ttl=600)
        wait_until(lambda: all(site.ask("HGET", METADATA, "epoch")))
        site.ask("SAVE")
        writer.remove("price")


def restart(site):
    with site.down():
        pass


def check_recovery(reader):
    wait_until(lambda: reader.get_value("session") == "kept")
    wait_until(lambda: reader.get_or_compute("price", lambda: "new", ttl=600) == "new" == reader.get_value("price"))


def test_new_client_notices_a_restart_from_a_snapshot_on_a_server_without_a_run_id(start, socket_folder, connect):
    site, path = start(1), str(socket_folder / "s")
    with WithoutRunId(site.servers[0].socket, path):
        lose_a_remove(site, lambda: connect(f"unix://{path}"))
        restart(site)
        with connect(f"unix://{path}", connect_timeout=60) as reader:
            check_recovery(reader)


def test_running_client_notices_a_restart_from_a_snapshot_on_a_server_that_refuses_info(start):
    site = start(1, *WITHOUT_INFO)
    # A server that has run for a while gives out high connection ids.
    for _ in range(500):
        site.ask("PING")
    reader = site.connect(near=None)
    lose_a_remove(site, site.connect)
    restart(site)
    check_recovery(reader)


def test_results_are_dropped_if_a_server_without_info_rolls_back_while_connected(start):
    site = start(1, *WITHOUT_INFO)
    (server,), reader = site.servers, site.connect(near=None)
    reader.put("session", "kept")
    reader.get_or_compute("price", lambda: "old", ttl=600)
    # It moves again only after a heartbeat has read it.
    wait_until(lambda: int(server.ask("HGET", METADATA, "watermark") or 0) >= 3)
    assert reader.get_value("price") == "old"
    server.ask("HSET", METADATA, "watermark", 0)
    check_recovery(reader)


def start_with_replica(start):
    port = free_port()
    site = start(1, "--port", str(port), "--repl-diskless-sync-delay", "0")
    replica = start(1, "--replicaof", "127.0.0.1", str(port))
    wait_until(lambda: b"state=online" in site.ask("INFO", "replication")[0])
    return site, replica


def test_promoted_replica_that_lacks_a_remove_begins_a_failover_epoch(start, caplog):
    site, replica = start_with_replica(start)
    with site.connect() as writer:
        writer.put("session", "kept")
        writer.get_or_compute("price", lambda: "old", ttl=600)
        wait_until(lambda: replica.ask("HGET", METADATA, "epoch")[0])
        wait_until(lambda: replica.ask("GET", "dcc:price") == site.ask("GET", "dcc:price"))
        replica.ask("REPLICAOF", "NO", "ONE")
        writer.remove("price")

    reader = replica.connect(near=None)
    check_recovery(reader)
    wait_until(lambda: reader.stats().epochs["failover"] > 0 and "new epoch (failover)" in caplog.text)


def test_results_are_dropped_if_a_primary_with_a_replica_restarts_from_a_snapshot(start):
    site, _ = start_with_replica(start)
    reader = site.connect(near=None)
    lose_a_remove(site, site.connect)
    restart(site)
    check_recovery(reader)


def test_short_lived_clients_get_hits_again_after_a_server_restart(start):
    site = start(1)
    lose_a_remove(site, site.connect)
    restart(site)
    results = []

    def is_hit():
        with site.connect() as cache:
            results.append(cache.get_or_compute("price", lambda: len(results), ttl=600))
        return results[-1] != len(results) - 1

    wait_until(is_hit)
    assert "old" not in results


@pytest.mark.parametrize(("has_evicted", "expected"), [(True, None), (False, "old")])
def test_results_are_misses_when_the_server_may_have_evicted_a_clear_record(start, has_evicted, expected):
    site = start(1, "--maxmemory", "8mb", "--maxmemory-policy", "volatile-ttl")
    (server,) = site.servers
    with site.connect() as writer:
        writer.put("session", "kept")
        writer.get_or_compute("price", lambda: "old", ttl=86_400)
    for number in range(200 * has_evicted):
        server.ask("SET", f"filler:{number}", bytes(50_000), "EX", 600)
    assert bool(re.search(rb"evicted_keys:[1-9]", server.ask("INFO", "stats"))) == has_evicted
    server.ask("DEL", METADATA, *(f"filler:{number}" for number in range(200)))
    reader = site.connect()
    assert (reader.get_value("price"), reader.get_value("session")) == (expected, "kept")
