"""Adding and removing the servers of a local cache."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import CacheError, QuorumError, _local
from distributed_consistent_cache._local import control, folders
from support import outside
from support.connecting import open_local, open_url
from support.helpers import copies, wait_until
from support.in_process import dccache

from .processes import ROWS, of_nodes, rows_found, start_and_fill, status, wait_until_healthy

pytestmark = outside.needs("server")


def ids(cache):
    return [server.id for server in cache.servers()]


@pytest.mark.fault
def test_nodes_are_added_and_removed_with_all_keys_kept():
    with open_local("shop", nodes=3) as cache:
        cache.put_many(ROWS, 1)

        assert cache.add_node() == 3
        assert any(3 in cache.owners(key) for key in ROWS)
        assert {copies(cache, key) for key in ROWS} == {2}

        cache.remove_node(0)
        assert ids(cache) == of_nodes("id") == [1, 2, 3]
        assert not control.is_ready(_local.folder_of("shop") / folders.SOCKET)
        assert {copies(cache, key) for key in ROWS} == {2}

        assert cache.add_node("16MiB") == 0
        cache.fail_node(0)
        cache.recover_node(0)
        assert [server.bytes_max >> 20 for server in cache.servers()] == [16, 256, 256, 256]

        for nodes in (None, 3, 4):
            with open_local("shop", nodes=nodes) as other:
                assert (ids(other), len(other)) == ([0, 1, 2, 3], len(ROWS))


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 2])
def test_prefix_without_a_client_moves_to_the_new_nodes(nodes):
    start_and_fill(nodes, ["other:"])

    with open_local("shop") as cache:
        cache.add_node()
        for node in range(nodes):
            cache.remove_node(node)

    wait_until(lambda: of_nodes("id") == [nodes])
    assert rows_found("other:") == len(ROWS)


@pytest.mark.fault
def test_removal_completes_after_its_caller_is_killed():
    start_and_fill(3)
    program = "from distributed_consistent_cache import Cache; Cache.local('shop', timeout=20).remove_node(1)"

    with subprocess.Popen([sys.executable, "-c", program]) as caller:
        wait_until(lambda: folders.members_of(_local.folder_of("shop")).staying == [0, 2])
        caller.kill()

    wait_until(lambda: of_nodes("id") == [0, 2])
    wait_until_healthy()
    assert rows_found() == len(ROWS)


@pytest.mark.slow
def test_concurrent_callers_get_different_nodes():
    with open_local("shop", nodes=2) as one, open_local("shop") as other, ThreadPoolExecutor(2) as pool:
        one.put_many(ROWS, 1)

        assert sorted(pool.map(lambda cache: cache.add_node(), (one, other))) == [2, 3]
        assert len(one.get_many(ROWS)) == len(ROWS)


@pytest.mark.slow
def test_removal_waits_for_a_failed_node_which_can_be_removed_too():
    with open_local("shop", nodes=4) as cache:
        cache.put_many(ROWS, 1)
        cache.fail_node(0)

        cache.remove_node(1)
        assert of_nodes("id") == [0, 1, 2, 3]
        assert status()[1]["nodes"][1]["sync"] == "rebalancing"

        cache.remove_node(0)
        wait_until(lambda: of_nodes("id") == [2, 3])
        assert len(cache.get_many(ROWS)) == len(ROWS)


@pytest.mark.slow
def test_node_that_no_majority_accepts_is_stopped_again():
    with open_local("shop", nodes=2) as cache:
        cache.fail_node(0)

        with pytest.raises(QuorumError, match="force=True to remove_server"):
            cache.add_node()

        assert ids(cache) == of_nodes("id") == [0, 1]
        assert not control.is_ready(folders.NodeFiles(_local.folder_of("shop"), 2).socket)


@pytest.mark.slow
def test_fleet_command_removes_a_local_node_and_the_next_start_has_all_again():
    start_and_fill(3)

    assert dccache("fleet", "remove", "1", "--server", "local://shop").returncode == 0
    assert (of_nodes("id"), rows_found()) == ([0, 2], len(ROWS))

    wait_until(lambda: dccache("local", "stop", "shop").returncode == 0)
    with open_local("shop", nodes=3):
        assert of_nodes("id") == [0, 1, 2]


@pytest.mark.slow
def test_commands_know_the_number_and_the_missing_replica_of_the_last_node():
    with open_local("shop", nodes=2, replicas=2) as cache:
        cache.put("price", 12)
        cache.remove_node(0)
        wait_until(lambda: of_nodes("id") == [1])

        def run(*command):
            return json.loads(dccache(*command, "--server", "local://shop", "--json").stdout)

        assert [server["id"] for server in run("fleet", "status")["servers"]] == [1]
        assert run("fleet", "check")["warnings"] == ["the fleet has only 1 server for 2 replicas: add one"]
        assert run("report")["caches"] == ["dcc:"]
        assert run("get", "price")["value"] == 12


def test_wrong_arguments_change_nothing():
    with open_local("shop") as cache:
        with pytest.raises(ValueError, match="only server"):
            cache.remove_node(0)
        with pytest.raises(TypeError, match="capacity"):
            cache.add_node(1.5)
        with pytest.raises(ValueError, match="capacity"):
            cache.add_node("much")

        assert of_nodes("id") == [0]


def test_single_local_server_can_be_replaced(start_server):
    with open_local("shop", unsigned=True) as cache:
        added = cache.add_server(start_server().url)
        cache.sync()

        cache.remove_server(0)
        cache.sync()

        assert cache.owners("key") == [added]


def test_add_node_on_other_servers_asks_for_a_url(start_server):
    url = f"{start_server().url},{start_server().url}"

    with open_url(url, unsigned=True) as cache, pytest.raises(CacheError, match="needs the URL of a running server"):
        cache.add_node()


def members(cache):
    return [(server.id, server.address) for server in cache.servers()], cache.replicas


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "removed"), [(4, 1), (2, 0)])
def test_prefix_that_is_opened_after_a_removal_has_the_same_nodes_and_replicas(nodes, removed):
    with open_local("shop", nodes=nodes, replicas=2) as first:
        first.remove_node(removed)
        wait_until(lambda: removed not in of_nodes("id"))

        with open_local("shop", prefix="reports:") as second:
            assert members(second) == members(first)
            second.put_many(ROWS, 1)

            assert first.add_node() == removed
            wait_until(lambda: members(second) == members(first))
            wait_until(lambda: {copies(second, key) for key in ROWS} == {2})


@pytest.mark.fault
def test_forced_removal_of_a_failed_majority_applies_to_every_prefix():
    start_and_fill(3, ["other:"])

    with open_local("shop") as cache:
        cache.fail_node(0)
        cache.fail_node(1)
        cache.remove_server(0, force=True)
        cache.remove_node(1)

    wait_until(lambda: of_nodes("id") == [2])
    assert 0 < rows_found("other:") < len(ROWS)
