"""Finding the primaries from the seeds of a Cluster, and through Sentinels."""

import pytest

from distributed_consistent_cache import NoLiveNodeError
from support import servers
from support.topologies import HOST, Cluster, Node, Sentinels, poll

ENTRIES = {f"key-{number}": number for number in range(30)}


@pytest.fixture(scope="module")
def dead():
    """The address of a server that was killed."""
    node = Node()
    node.close()
    return node.address


def values(cache):
    return {key: value for key, (value, _) in cache.get_many(ENTRIES).items()}


def addresses(cache):
    return sorted(server.address.partition("://")[2].partition("/")[0] for server in cache.servers())


SEEDS = {
    "one primary": lambda cluster, _: cluster.primaries[2].url,
    "a replica": lambda cluster, _: cluster.replica.url,
    "a host name": lambda cluster, _: f"redis://localhost:{cluster.primaries[0].port}",
    "all nodes": lambda cluster, _: [node.url for node in cluster.nodes],
    "two in one string": lambda cluster, _: f"{cluster.replica.url},{cluster.primaries[0].url}",
    "a dead first seed": lambda cluster, dead: [f"redis://{dead}", cluster.url],
    "a dead seed and a replica": lambda cluster, dead: [f"redis://{dead}", cluster.replica.url],
}


@pytest.mark.parametrize("seeds", SEEDS.values(), ids=SEEDS)
def test_any_seeds_lead_to_all_primaries(cluster, connect, dead, seeds):
    cache = connect(seeds(cluster, dead))
    cache.put_many(ENTRIES)
    assert values(connect(cluster.url)) == ENTRIES
    assert addresses(cache) == sorted(node.address for node in cluster.primaries)


@pytest.mark.fault
def test_clients_without_connect_timeout_find_a_cluster_that_starts_later(connect):
    ports = [servers.free_port() for _ in range(3)]
    urls = [f"redis://{HOST}:{port}" for port in ports]
    caches = [connect(seeds, connect_timeout=None) for seeds in (urls[0], urls)]
    for cache in caches:
        assert cache.get("key-0") == (None, -1)
        with pytest.raises(NoLiveNodeError):
            cache.put("key-0", 0)
    with Cluster(ports=ports) as cluster:
        connect(cluster.url).put_many(ENTRIES)
        poll(lambda: all(values(cache) == ENTRIES for cache in caches), "the clients to find the cluster")
        assert [cache.incr("count") for cache in caches] == [1, 2]


def test_a_cluster_refuses_a_database_number(cluster, connect):
    with pytest.raises(NoLiveNodeError, match="database"):
        connect(f"{cluster.url}/1", connect_timeout=10)


def test_sentinels_lead_to_the_primary_and_the_database(sentinels, connect):
    cache = connect(sentinels.url)
    cache.put_many(ENTRIES)
    assert addresses(cache) == [sentinels.primary.address]
    assert list(sentinels.primary.info("keyspace")) == [f"db{Sentinels.DATABASE}"]
    assert values(connect(f"redis://:{Sentinels.PASSWORD}@{sentinels.primary.address}/{Sentinels.DATABASE}")) == ENTRIES


def test_one_live_sentinel_is_enough(sentinels, connect, dead):
    cache = connect(sentinels.url_with(addresses=[dead, sentinels.sentinels[2].address]))
    cache.put_many(ENTRIES)
    assert values(connect(sentinels.url)) == ENTRIES


@pytest.mark.fault
@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ({"service": "other"}, "does not monitor"),
        ({"password": "mistaken-secret"}, "password"),
        ({"sentinel_password": "mistaken-secret"}, "password"),
    ],
    ids=["service", "password", "sentinel_password"],
)
def test_a_mistake_in_a_sentinel_url_is_named(sentinels, connect, mistake, message):
    with pytest.raises(NoLiveNodeError, match=message) as raised:
        connect(sentinels.url_with(**mistake), connect_timeout=2)
    assert "-secret" not in str(raised.value)


def test_dead_sentinels_are_named(sentinels, connect, dead):
    with pytest.raises(NoLiveNodeError, match=dead):
        connect(sentinels.url_with(addresses=[dead]), connect_timeout=0.2)


@pytest.mark.fault
def test_a_client_keeps_its_primary_when_all_sentinels_die(connect):
    with Sentinels() as sentinels:
        cache = connect(sentinels.url, near=None)
        for sentinel in sentinels.sentinels:
            sentinel.kill()
        # This sends a heartbeat, which asks the Sentinels.
        cache.sync()
        cache.put_many(ENTRIES)
        assert values(cache) == ENTRIES
