"""What happens to a held lock in each failure of the manual's table."""

import contextlib

import pytest

from distributed_consistent_cache import Cache, CacheError, LockNotOwnedError
from support.connecting import open_cache
from support.helpers import wait_until
from support.servers import free_port

NODES = 4


def take(cache):
    lock = cache.lock("job", ttl=600)
    assert lock.acquire(blocking=False)
    return lock


def assert_kept(cache, lock):
    assert not cache.lock("job", ttl=600).acquire(blocking=False)
    lock.extend()
    lock.release()
    take(cache)


def assert_lost(cache, lock):
    take(cache)
    with pytest.raises(LockNotOwnedError):
        lock.release()


def is_answered(lock):
    with contextlib.suppress(CacheError):
        lock.locked()
        return True
    return False


@pytest.fixture
def client(start_server):
    """Opens a cache on a server, and closes it before the server stops."""
    with contextlib.ExitStack() as stack:
        yield lambda server: stack.enter_context(open_cache(server.url, near=None))


@pytest.fixture
def nodes():
    with Cache(NODES, 2, gossip_interval=None) as cache:
        yield cache


@pytest.mark.parametrize("node", range(NODES))
@pytest.mark.parametrize("lose_memory", [False, True], ids=["stalls", "dies"])
def test_lock_is_kept_if_a_node_fails(nodes, node, lose_memory):
    lock = take(nodes)
    nodes.fail_node(node, lose_memory=lose_memory)
    assert_kept(nodes, lock)


@pytest.mark.parametrize("node", range(NODES))
def test_lock_has_one_holder_while_a_node_is_cut_off(nodes, node):
    nodes.cut([node], [other for other in range(NODES) if other != node])
    assert_kept(nodes, take(nodes))


def test_lock_is_kept_while_all_nodes_are_replaced(nodes):
    lock = take(nodes)
    for node in range(NODES):
        nodes.add_node()
        nodes.remove_node(node)
    assert_kept(nodes, lock)


def test_full_node_keeps_a_held_lock():
    with Cache(1, 1, compression=None) as cache:
        lock = take(cache)
        for number in range(2000):
            cache.set(f"page:{number}", bytes(1000))
        assert_kept(cache, lock)


def test_lock_is_lost_with_its_only_server(start_server, client):
    server = start_server()
    cache = client(server)
    lock = take(cache)
    server.kill()
    server.start()
    wait_until(lambda: is_answered(lock))
    assert_lost(client(server), lock)


def test_full_server_evicts_a_lock(start_server, client):
    server = start_server("--maxmemory-policy", "allkeys-lru")
    cache = client(server)
    lock = take(cache)
    server.ask("CONFIG", "SET", "maxmemory", "1")
    wait_until(lambda: not server.ask("KEYS", "*job*"))
    server.ask("CONFIG", "SET", "maxmemory", "0")
    assert_lost(cache, lock)


def test_promoted_replica_grants_a_lock_that_it_lacks_a_second_time(start_server, client):
    port = str(free_port())
    primary = start_server("--port", port, "--repl-diskless-sync-delay", "0")
    replica = start_server("--replicaof", "127.0.0.1", port)
    wait_until(lambda: b"master_link_status:up" in replica.ask("INFO", "replication"))
    replica.ask("REPLICAOF", "NO", "ONE")

    locks = [take(client(server)) for server in (primary, replica)]
    assert [lock.owned() for lock in locks] == [True, True]
