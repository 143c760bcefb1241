"""An idle client of a Cluster fetches the slot map only when something says that it has changed."""

import time

import pytest

from engines.deployment.events import IMPATIENT, writes_all
from support.helpers import run_background_ticks, wait_until
from support.topologies import SLOTS, Cluster, poll

pytestmark = pytest.mark.fault

SECONDS = 4


def maps_fetched(nodes):
    calls = (node.info("commandstats").get("cmdstat_cluster|slots", "calls=0").split(",")[0] for node in nodes)
    return sum(int(count.removeprefix("calls=")) for count in calls)


def assert_quiet(nodes):
    """Each node sends at most 2 kB and gets at most 10 commands a second, and no slot map is fetched."""
    # A test's window may hold one heartbeat more than its share, and one of the rare answers to INFO memory.
    began = time.monotonic()
    for node in nodes:
        node.ask("CONFIG", "RESETSTAT")
    time.sleep(SECONDS)
    stats = [node.info("stats") for node in nodes]
    seconds = time.monotonic() - began
    sent = max(int(of["total_net_output_bytes"]) for of in stats)
    commands = max(int(of["total_commands_processed"]) for of in stats)
    print(f"{sent / seconds:.0f} bytes and {commands / seconds:.1f} commands a second")
    assert maps_fetched(nodes) == 0
    assert sent <= 2000 * (seconds + 1)
    assert commands <= 10 * (seconds + 1)


def test_idle_client_is_quiet_with_1000_slot_ranges_also_while_a_shard_is_down(connect):
    with Cluster("cluster-require-full-coverage no", ranges=1000) as cluster:
        cache = connect(cluster.url)
        wait_until(lambda: cache.stats().near.hears_all)
        run_background_ticks(cache)
        assert_quiet(cluster.nodes)
        cluster.primaries[0].kill()
        poll(lambda: any(server.state == "down" for server in cache.servers()), "the client to notice")
        assert_quiet(cluster.nodes[1:])


def test_idle_client_learns_of_a_new_shard(connect):
    with Cluster() as cluster:
        cache, source, slots = connect(cluster.url), cluster.primaries[2], [SLOTS - 1]
        target = cluster.add_primary()
        cluster.start_migration(slots, source, target)
        cluster.finish_migration(slots, source, target)
        poll(lambda: len(cache.servers()) == 4, "the client to list the new shard", seconds=25)


def test_user_without_cluster_info_follows_a_failover_and_causes_no_denial(connect):
    user = "user app on >secret ~* +@all -cluster|info -cluster|myid"
    with Cluster(user, has_replica=True) as cluster:
        cache = connect([f"redis://app:secret@{node.address}" for node in cluster.primaries], **IMPATIENT)
        poll(lambda: writes_all(cache, "old"), "the client to connect")
        cluster.primaries[0].kill()
        cluster.replica.ask("CLUSTER", "FAILOVER", "TAKEOVER")
        poll(lambda: writes_all(cache, "new"), "the client to follow")
        assert [node.errors("NOPERM") for node in cluster.nodes[1:]] == [0, 0, 0]
