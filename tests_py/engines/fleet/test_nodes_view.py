"""A fleet's servers as nodes: `owners`, `node`, each server's entries, and the replicas of the keys in use."""

from collections import Counter

import pytest

from distributed_consistent_cache import _core
from support.connecting import TIMEOUT_SECONDS
from support.helpers import wait_until
from support.outside import require_no_touch

KEYS = [f"row:{number}" for number in range(300)]
HOUR = 3600


@pytest.fixture
def servers(start_server):
    """In the order of their ids."""
    return sorted((start_server() for _ in range(3)), key=lambda server: server.url)


@pytest.fixture
def cache(servers, connect):
    with connect([server.url for server in servers], replicas=2, unsigned=True) as opened:
        opened.sync()
        opened.put_many(dict.fromkeys(KEYS, 1), 1)
        yield opened


def make_idle(server, name):
    server.ask("RESTORE", name, 0, server.ask("DUMP", name), "REPLACE", "IDLETIME", HOUR)


def test_owners_are_the_reachable_servers_that_explain_names(cache, servers):
    first, second = cache.owners("row:1")
    assert [owner.node for owner in cache.explain("row:1").owners] == [first, second]

    servers[first].kill()
    wait_until(lambda: cache.owners("row:1") == [second])
    assert cache.stats().nodes[first].entries == 0


def test_entries_are_the_values_on_each_server(cache, servers):
    cache.remove_many(KEYS[200:])
    servers[0].ask("SET", "another program", 1)
    expected = Counter(node for key in KEYS[:200] for node in cache.owners(key))

    assert {node.id: node.entries for node in cache.stats().nodes} == expected
    assert f'dcc_entries{{node="{servers[0].url}"}} {expected[0]}\n' in cache.metrics()
    assert "dcc_copies_in_use 2.0" in cache.metrics()


def test_node_reads_only_its_own_server(cache):
    def holders(key):
        return [node for node in range(3) if cache.node(node).get(key) == (1, 1)]

    assert holders("row:1") == sorted(cache.owners("row:1"))

    cache.remove("row:1")
    assert holders("row:1") == []

    cache.clear()
    assert holders("row:2") == []


@pytest.mark.slow
def test_copies_in_use_counts_only_the_replicas_of_recently_used_keys(cache, servers):
    require_no_touch(servers[0])
    owners = {key: cache.owners(key) for key in KEYS}
    # An open cache would repair the replicas.
    cache.close()
    wait_until(lambda: all(b" name=dccache " not in server.ask("CLIENT", "LIST") for server in servers))

    for key in KEYS[:150]:
        assert servers[owners[key][1]].ask("DEL", f"dcc:{key}") == 1
    for key in KEYS[150:]:
        make_idle(servers[owners[key][0]], f"dcc:{key}")

    with _core.look_at_servers(f"{servers[0].url}?socket_timeout={TIMEOUT_SECONDS}", prefix="dcc:") as observer:
        stats = observer.stats()

    assert stats.effective_copies == 1.5
    assert stats.copies_in_use == 1


@pytest.mark.parametrize("count", [1, 20])
def test_measuring_copies_in_use_does_not_affect_lru_order(servers, count, connect):
    require_no_touch(servers[0])
    with connect([server.url for server in servers], replicas=3, unsigned=True) as cache:
        cache.sync()
        cache.put_many(dict.fromkeys(KEYS[:count], 1), 1)
        for server in servers:
            make_idle(server, "dcc:row:0")

        assert cache.stats().copies_in_use == 3
        assert all(server.ask("OBJECT", "IDLETIME", "dcc:row:0") >= HOUR - 1 for server in servers)


def test_copies_in_use_is_none_if_the_servers_keep_no_idle_times(cache, servers):
    for server in servers:
        server.ask("CONFIG", "SET", "maxmemory-policy", "allkeys-lfu")

    stats = cache.stats()
    assert stats.copies_in_use is None
    assert stats.entries == 600
    assert [server.state for server in cache.servers()] == ["live"] * 3
