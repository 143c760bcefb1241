"""A client without calls sends only heartbeats, and keeps its near cache and its part in recovery."""

import time

import pytest

from support.helpers import wait_until
from support.topologies import Cluster, Node, Sentinels

pytestmark = [pytest.mark.timing, pytest.mark.slow]

# Longer than `staleness`, so the near cache has stopped serving by then.
QUIET_SECONDS = 2.2


def calls(nodes, command):
    stats = (node.info("commandstats").get(f"cmdstat_{command}", "calls=0") for node in nodes)
    return sum(int(stat.split(",")[0].removeprefix("calls=")) for stat in stats)


def wait_until_idle(nodes, commands=("ping", "hsetnx", "config|get")):
    def is_quiet():
        before = [calls(nodes, command) for command in commands]
        time.sleep(QUIET_SECONDS)
        return before == [calls(nodes, command) for command in commands]

    wait_until(is_quiet, seconds=20)


def is_near_hit(cache, key):
    before = cache.stats().near.hits
    cache.get(key)
    return cache.stats().near.hits > before


@pytest.fixture
def node():
    started = Node('save ""', "maxmemory 100mb")
    yield started
    started.close()


def test_first_call_after_idle_time_is_current_and_revives_the_near_cache(connect):
    with Cluster() as cluster:
        readers = [connect(cluster.url) for _ in range(4)]
        writer = connect(cluster.url, near=None)
        writer.put_many({"changed": "old", "kept": "same"})
        wait_until(lambda: all(reader.stats().near.hears_all for reader in readers))
        wait_until(lambda: all(is_near_hit(reader, key) for reader in readers for key in ("changed", "kept")))
        wait_until_idle(cluster.nodes)
        writer.put("changed", "new")

        # The listeners' own PINGs would take up to half a second.
        for reader in readers:
            assert reader.stats().near.trusted
            assert reader.get("changed")[0] == "new"
            time.sleep(0.1)
            assert is_near_hit(reader, "kept")


def test_near_hits_keep_a_client_active(node, connect):
    cache = connect(node.url)
    cache.put("key", 1)
    wait_until(lambda: cache.stats().near.hears_all and is_near_hit(cache, "key"))

    for _ in range(14):
        time.sleep(0.5)
        assert is_near_hit(cache, "key")


def test_idle_writer_replays_a_delete_that_a_restart_has_lost(node, connect):
    writer = connect(node.url)
    writer.put("session", "logged in")
    node.ask("SAVE")
    writer.remove("session")
    wait_until_idle([node])

    node.kill()
    node.start()
    assert connect(node.url).get("session")[0] is None


def test_idle_writer_replays_a_delete_that_a_failover_has_lost(connect):
    with Sentinels() as service:
        writer = connect(service.url)
        writer.put("session", "logged in")
        service.primary.wait_for(service.replica)
        for sentinel in service.sentinels:
            sentinel.ask("SENTINEL", "REMOVE", service.SERVICE)
        service.replica.ask("REPLICAOF", "NO", "ONE")
        writer.remove("session")
        wait_until_idle([service.primary])

        # The old primary keeps running, so no connection ends.
        for sentinel in service.sentinels:
            sentinel.ask("SENTINEL", "MONITOR", service.SERVICE, "127.0.0.1", service.replica.port, 2)
        time.sleep(1.5)
        assert connect(service.url).get("session")[0] is None


@pytest.mark.parametrize("pushes", [0, 16])
def test_short_server_timeout_costs_the_near_cache_only_once(node, connect, pushes):
    node.ask("CONFIG", "SET", "timeout", 2)
    cache = connect(node.url, prefix="shop:")
    cache.put("key", 1)
    # Each invalidation starts the server's timeout again.
    for _ in range(pushes):
        node.ask("SET", "shop:other", 1)
        time.sleep(0.5)
    wait_until(lambda: calls([node], "client|tracking") == 2)
    wait_until(lambda: cache.stats().near.hears_all and is_near_hit(cache, "key"))
    emptied = cache.stats().near.emptied

    time.sleep(9)
    assert cache.add("lock", 1)
    assert cache.stats().near.emptied == emptied
