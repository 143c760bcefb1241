"""What a client does to a single server besides its calls."""

import re
import time

import pytest

from support.helpers import run_background_ticks, wait_until

METADATA = b"dcc:~ledger"


def calls(server):
    """How often the server has run each command."""
    found = re.findall(r"cmdstat_(\S+):calls=(\d+)", server.ask("INFO", "commandstats").decode())
    return {name: int(count) for name, count in found}


def test_connecting_scans_nothing_and_stores_no_address(start, connect):
    server = start()
    server.ask("SET", "other", 1)
    with connect(server.url) as cache:
        assert cache.servers()[0].state == "live"
        assert cache.sync().converged
    assert "scan" not in calls(server)
    assert set(server.ask("KEYS", "*")) == {b"other", METADATA}
    assert set(server.ask("HKEYS", METADATA)) == {b"swept", b"epoch", b"quarantine"}
    assert re.fullmatch(rb"0 0 0,\d+:0", b",".join(server.ask("HMGET", METADATA, "swept", "epoch")))


@pytest.mark.fault
def test_idle_client_sends_at_most_ten_commands_a_second(start, connect):
    server = start()
    with connect(server.url) as cache:
        cache.put_many({f"key {number}": number for number in range(2000)})
        wait_until(lambda: cache.stats().near.hears_all)
        began = time.monotonic()
        server.ask("CONFIG", "RESETSTAT")
        time.sleep(8)
        commands = calls(server)
        # A slow machine only makes the client send less.
        assert sum(commands.values()) - 1 <= 10 * (time.monotonic() - began), commands


def test_clear_frees_the_memory_of_its_own_keys_and_then_stops_scanning(start, connect):
    server = start()
    server.ask("SET", "other", 1)
    with connect(server.url, report_interval=None) as cache:
        cache.put_many({f"key {number}": number for number in range(3000)})
        cache.clear()
        assert cache.put("after", 1)
    # Another client finishes what the first one left.
    with connect(server.url) as other:
        wait_until(lambda: re.fullmatch(rb"\d{13} 0 0", server.ask("HGET", METADATA, "swept")))
        assert set(server.ask("KEYS", "*")) - {b"dcc:~repairs"} == {b"other", b"dcc:after", METADATA}
        before = calls(server)
        run_background_ticks(other, 2)
        assert calls(server)["hello"] >= before["hello"] + 2
        assert calls(server)["scan"] == before["scan"]


def test_clear_record_is_stored_again_when_the_server_has_lost_it(start, connect):
    server = start()
    with connect(server.url) as cache:
        cache.clear()
        marker = server.ask("HGET", METADATA, "cleared")
        server.ask("FLUSHALL")
        run_background_ticks(cache)
        assert server.ask("HGET", METADATA, "cleared") == marker


def test_clear_and_flush_of_another_database_leave_this_one_alone(start, connect):
    server = start()
    with connect(server.url) as zero, connect(f"{server.url}?db=1") as one:
        assert (zero.put("key", 0), one.put("key", 1)) == (True, True)
        zero.clear()
        server.ask("FLUSHDB")
        one.sync()
        assert (zero.get("key")[0], one.get("key")[0]) == (None, 1)
