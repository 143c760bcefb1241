"""A client knows the nodes of its Cluster by their ids: addresses are reused, change, or lead to another deployment."""

import contextlib
import itertools

import pytest

from distributed_consistent_cache import CacheError, NoLiveNodeError
from engines.deployment.events import IMPATIENT, KEYS, Endpoint, assert_follows, values, writes_all
from support import outside, servers
from support.helpers import run_background_ticks
from support.topologies import HOST, SLOTS, Cluster, Node, poll, slot_of


def one_node_cluster(*lines):
    node = Node('save ""', "cluster-enabled yes", f"cluster-port {servers.free_port()}", *lines)
    node.ask("CLUSTER", "ADDSLOTSRANGE", 0, SLOTS - 1)
    return contextlib.closing(node)


def wait_until_ok(*nodes):
    poll(lambda: all(b"cluster_state:ok" in node.ask("CLUSTER", "INFO") for node in nodes), "the cluster to be up")


def keys_of(cluster, node, prefix):
    return [key for key in KEYS if cluster.owner(slot_of(prefix + key)) is node]


@pytest.mark.timing
@pytest.mark.parametrize("kind", ["cluster", "single server"])
def test_server_that_takes_a_dead_primarys_address_gets_no_write(connect, kind):
    with one_node_cluster() as foreign_node, contextlib.closing(Node()) as single, Cluster(has_replica=True) as ours:
        foreign, primary = foreign_node if kind == "cluster" else single, ours.primaries[0]
        wait_until_ok(foreign_node)
        with Endpoint(primary) as address:
            primary.ask("CONFIG", "SET", "cluster-announce-port", address.port)
            poll(lambda: all(b":%d@" % address.port in node.ask("CLUSTER", "NODES") for node in ours.nodes), "gossip")
            cache = connect(address.url, **IMPATIENT)
            assert writes_all(cache, "old")
            # The address answers again at once, so no heartbeat has noticed the change before the next write.
            address.lead_to(foreign)
            primary.kill()
            for _ in range(15):
                assert not writes_all(cache, "stray")
                run_background_ticks(cache)
            assert any("not part of this cluster" in server.trouble for server in cache.servers())
            ours.replica.ask("CLUSTER", "FAILOVER", "TAKEOVER")
            assert_follows(cache, connect, ours.url)
        assert foreign.ask("DBSIZE") == 0


@pytest.mark.timing
def test_client_follows_its_cluster_when_all_addresses_change(connect):
    with Cluster() as cluster, Endpoint(cluster.primaries[0]) as endpoint:
        cache = connect(endpoint.url, **IMPATIENT)
        assert writes_all(cache, "old")
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.port = servers.free_port()
            node.start()
        endpoint.lead_to(cluster.primaries[0])
        wait_until_ok(*cluster.nodes)
        assert_follows(cache, connect, endpoint.url)


@pytest.mark.fault
def test_node_that_names_its_old_address_is_used_at_its_new_one(connect, options):
    class Outdated(Endpoint):
        def rewrite(self, piece):
            return piece.replace(b":%d\r\n" % self.port, b":%d\r\n" % old_port)

    old_port = servers.free_port()
    with Cluster() as cluster, Outdated(cluster.primaries[0]) as moved:
        cluster.primaries[0].ask("CONFIG", "SET", "cluster-announce-port", moved.port)
        poll(lambda: all(b":%d@" % moved.port in node.ask("CLUSTER", "NODES") for node in cluster.nodes), "gossip")
        caches = [connect(url) for url in (cluster.url, moved.url)]
        poll(lambda: all(writes_all(cache, "first") for cache in caches), "the clients to reach all nodes")
        # The redirect to the node makes the clients fetch its map.
        slots = [slot_of(options["prefix"] + keys_of(cluster, cluster.primaries[1], options["prefix"])[0])]
        cluster.start_migration(slots, *cluster.primaries[1::-1])
        cluster.finish_migration(slots, *cluster.primaries[1::-1])
        for version in range(15):
            assert all(writes_all(cache, version) for cache in caches)
            for cache in caches:
                run_background_ticks(cache)


@pytest.mark.timing
@pytest.mark.parametrize("knows_it", [True, False], ids=["knows it", "does not know it"])
def test_client_leaves_an_isolated_primary_that_serves_reads(connect, knows_it):
    with Cluster("cluster-allow-reads-when-down yes", "enable-debug-command yes", has_replica=True) as cluster:
        isolated = cluster.primaries[0]
        # Redis accepts that filter too, but drops nothing.
        if not any(b"-2 to drop all packets" in line for line in isolated.ask("DEBUG", "HELP")):
            pytest.skip(f"{outside.LEFT_OUT} this server cannot isolate a Cluster node (conda-forge: valkey-server)")

        if not knows_it:
            # A takeover raises the epoch only if another node has the highest.
            epoch = b"cluster_current_epoch:" + cluster.primaries[1].ask("CLUSTER", "BUMPEPOCH").split()[1]
            poll(lambda: all(epoch in node.ask("CLUSTER", "INFO") for node in cluster.nodes), "the epoch to spread")
        cache = connect(isolated.url, **IMPATIENT)
        assert writes_all(cache, "old")
        isolated.wait_for(cluster.replica)
        isolated.ask("DEBUG", "DROP-CLUSTER-PACKET-FILTER", -2)
        if knows_it:
            isolated.ask("CONFIG", "SET", "cluster-node-timeout", 300)
            poll(lambda: b"cluster_state:fail" in isolated.ask("CLUSTER", "INFO"), "the primary to notice")
        cluster.replica.ask("CLUSTER", "FAILOVER", "TAKEOVER")
        poll(lambda: cluster.owner(0) is cluster.replica, "the promotion")
        assert_follows(cache, connect, cluster.url)
        assert values(connect(isolated.url, **IMPATIENT)) == ["newer"] * len(KEYS)


@pytest.mark.timing
def test_shards_that_allow_it_are_read_while_the_cluster_is_down(connect, options):
    with Cluster("cluster-allow-reads-when-down yes", node_timeout_ms=500) as cluster:
        running = connect(cluster.url, near=None, **IMPATIENT)
        assert writes_all(running, "old")
        kept, *others = keys_of(cluster, cluster.primaries[1], options["prefix"])
        assert running.get_or_compute("{%s}" % (options["prefix"] + kept), lambda: "result", ttl=60) == "result"
        cluster.primaries[0].kill()
        poll(lambda: b"cluster_state:fail" in cluster.primaries[1].ask("CLUSTER", "INFO"), "the cluster to be down")
        for cache in (running, connect(cluster.url, near=None, **IMPATIENT)):
            for _ in range(10):
                with pytest.raises(NoLiveNodeError):
                    cache.put(others[0], "refused")
                assert cache.get(kept)[0] == "old"
                assert cache.get_or_compute("{%s}" % (options["prefix"] + kept), lambda: "again", ttl=60) == "result"
                run_background_ticks(cache)
        cluster.primaries[0].start()
        wait_until_ok(*cluster.nodes)
        assert_follows(running, connect, cluster.url)


@pytest.mark.timing
def test_endpoint_changes_from_a_single_server_to_clusters_and_back(connect):
    with contextlib.ExitStack() as stack:
        first, last = (stack.enter_context(contextlib.closing(Node('save ""'))) for _ in range(2))
        steps = [[first], [stack.enter_context(one_node_cluster())], stack.enter_context(Cluster()).nodes, [last]]
        endpoint = stack.enter_context(Endpoint(first))
        cache = connect(endpoint.url, **IMPATIENT)
        assert writes_all(cache, "old")
        for retired, successors in itertools.pairwise(steps):
            endpoint.lead_to(successors[0])
            for node in retired:
                node.kill()
            assert_follows(cache, connect, endpoint.url)


@pytest.mark.timing
def test_error_says_that_the_cluster_announced_an_unreachable_address(connect):
    port = servers.free_port()
    with one_node_cluster(f"cluster-announce-ip {HOST}", f"cluster-announce-port {port}") as node:
        message = f"{HOST}:{port}: .*the cluster announced this address.*cluster-announce-ip"
        with pytest.raises(NoLiveNodeError, match=message):
            connect(node.url, connect_timeout=0.3)
        with pytest.raises(CacheError, match=message):
            connect(node.url, **IMPATIENT).put("key", 1)
