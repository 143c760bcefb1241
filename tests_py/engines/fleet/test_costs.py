"""A fleet's costs grow with the work: a resync, an idle client and a slow server."""

import re

import pytest

from faults.proxy import Proxy
from support.helpers import run_background_ticks, wait_until

KEYS = [f"row:{number}" for number in range(300)]


def calls(server, command):
    found = re.search(rf"cmdstat_{command}:calls=(\d+)", server.ask("INFO", "commandstats").decode())
    return int(found[1]) if found else 0


def test_full_repair_reads_each_key_a_few_times_on_each_replica(start_server, connect):
    servers = [start_server() for _ in range(12)]
    cache = connect([server.url for server in servers], replicas=12, unsigned=True)
    assert cache.sync().converged
    cache.put_many(dict.fromkeys(KEYS, "value"), 1)

    before = calls(servers[1], "getrange")
    assert cache.sync().converged
    # The scrub goes on meanwhile, and reads each key once a second.
    assert len(KEYS) <= calls(servers[1], "getrange") - before < 6 * len(KEYS)


def test_heartbeat_takes_no_more_commands_in_a_larger_fleet(start_server, connect):
    def hash_commands_per_heartbeat(count):
        servers = [start_server() for _ in range(count)]
        cache = connect([server.url for server in servers], replicas=2, unsigned=True)
        assert cache.sync().converged
        servers[-1].ask("CONFIG", "RESETSTAT")
        run_background_ticks(cache, 10)

        commands = sum(calls(servers[-1], name) for name in ("hget", "hmget", "hgetall", "hlen", "exists"))
        return commands / calls(servers[-1], "hgetall")

    assert hash_commands_per_heartbeat(12) < hash_commands_per_heartbeat(2) + 1


@pytest.mark.slow
@pytest.mark.parametrize("quorum", ["one", "majority"])
def test_reads_avoid_a_slow_replica_until_it_is_fast_again(start_server, connect, socket_folder, quorum):
    servers = [start_server() for _ in range(3)]
    path = str(socket_folder / "slow")
    with Proxy(servers[0].socket, path) as proxy:
        cache = connect([f"unix://{path}", servers[1].url, servers[2].url], replicas=3, unsigned=True, near=None)
        assert cache.sync().converged
        cache.put_many(dict.fromkeys(KEYS[:10], "value"), 1)

        def reads_of_the_slow_server():
            run_background_ticks(cache)
            before = calls(servers[0], "get")
            found = [cache.get(key, read_quorum=quorum)[0] for key in KEYS[:20]]
            assert found == ["value"] * 10 + [None] * 10
            return calls(servers[0], "get") - before

        wait_until(lambda: reads_of_the_slow_server() >= 10)
        proxy.pause_seconds = 0.1
        wait_until(lambda: reads_of_the_slow_server() == 0)
        proxy.heal()
        wait_until(lambda: reads_of_the_slow_server() >= 10)


@pytest.mark.slow
def test_fresh_requests_do_not_wait_for_a_slow_replica(start_server, connect, socket_folder):
    servers = [start_server() for _ in range(3)]
    path = str(socket_folder / "slow")
    with Proxy(servers[0].socket, path) as proxy:
        urls = [f"unix://{path}", servers[1].url, servers[2].url]
        cache = connect(urls, replicas=3, unsigned=True, timeout=60)
        assert cache.sync().converged
        cache.put_many(dict.fromkeys(KEYS[:10], "value"), 1)
        proxy.pause_seconds = 0.1
        run_background_ticks(cache, 6)

        # A read that waited for this server would not return.
        proxy.stalled = "replies"
        with cache.fresh():
            assert [cache.get(key)[0] for key in KEYS[:10]] == ["value"] * 10
        proxy.heal()
