"""`local://shop?nodes=3`: real servers as nodes, shared by the processes of a host."""

import asyncio
import json
import multiprocessing
import os
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import AsyncCache, Cache, CacheError, NodeDownError, NoLiveNodeError, _local
from distributed_consistent_cache._cli.local import look
from distributed_consistent_cache._local import control
from support import outside
from support.connecting import TIMEOUT_SECONDS, open_local, open_url, wait_until_live
from support.helpers import wait_until
from support.in_process import dccache

from .processes import kill_and_wait_for_successor, of_nodes

pytestmark = outside.needs("server")

URL = f"local://shop?nodes=3&replicas=2&timeout={TIMEOUT_SECONDS}"
PLAIN_URL = f"local://shop?timeout={TIMEOUT_SECONDS}"
ROWS = {f"row:{number}": number for number in range(100)}


@pytest.fixture
def cache():
    with Cache.from_url(URL) as opened:
        wait_until_live(opened)
        opened.put_many(ROWS, 1)
        yield opened


def states(cache):
    return [server.state for server in cache.servers()]


def run_worker(url, code, **variables):
    program = f"from distributed_consistent_cache import Cache; cache = Cache.from_url({url!r}); {code}"
    return subprocess.check_output(
        [sys.executable, "-c", program], env=os.environ | variables, text=True, timeout=120
    ).strip()


@pytest.mark.parametrize("lose_memory", [True, False])
@pytest.mark.parametrize("location", ["memory://", "local://shop"])
def test_program_for_nodes_runs_unchanged(location, lose_memory):
    with open_url(f"{location}?nodes=5&replicas=3", node_capacity="1MB") as cache:
        # `owners` lists the nodes that are in sync first.
        wait_until(lambda: all(node.state == "live" for node in cache.nodes()))
        cache.put_many(ROWS, 2)
        assert not cache.put("row:1", "outdated", 1)
        owners = cache.owners("row:1")
        node = owners[0]
        changed, removed = [key for key in ROWS if node in cache.owners(key) and key != "row:1"][:2]

        cache.fail_node(node, lose_memory)
        assert node not in cache.owners("row:1")
        assert [one.id for one in cache.stats().nodes if not one.live] == [node]
        assert len(cache.get_many(ROWS)) == 100
        assert cache.put(changed, "new", 3)
        assert cache.remove(removed, 3)
        assert cache.sync().converged
        with pytest.raises(NodeDownError):
            cache.node(node).get("row:1")

        cache.recover_node(node)
        assert cache.owners("row:1") == owners
        assert [cache.node(node).get(key) for key in ("row:1", changed, removed)] == [(1, 2), ("new", 3), (None, -1)]
        assert cache.sync().converged
        assert cache.stats().copies_in_use == 3


def test_rolling_restart_replaces_every_process_and_loses_nothing(cache):
    for node, pid in enumerate(of_nodes("pid")):
        cache.fail_node(node)
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)

        cache.recover_node(node)
        assert states(cache) == ["live"] * 3

    assert len(cache.get_many(ROWS)) == 100


def test_node_that_is_cut_off_keeps_its_process(cache):
    pids = of_nodes("pid")

    cache.fail_node(1, lose_memory=False)
    assert of_nodes("state") == ["up", "cut off", "up"]

    cache.recover_node(1)
    assert of_nodes("pid") == pids


@pytest.mark.fault
def test_node_gets_its_entries_back_while_another_is_down():
    with open_local("shop", nodes=3, replicas=3) as cache:
        cache.put_many(ROWS, 1)
        cache.fail_node(0)
        cache.fail_node(1)

        cache.recover_node(0)
        cache.fail_node(2)
        assert len(cache.get_many(ROWS)) == 100

        cache.recover_node(1)
        cache.recover_node(2)
        assert cache.stats().entries == 300
        assert states(cache) == ["live"] * 3


@pytest.mark.fault
def test_crashed_server_is_restarted_but_failed_one_is_not(cache):
    cache.fail_node(0)
    crashed = of_nodes("pid")[1]

    os.kill(crashed, signal.SIGKILL)

    wait_until(lambda: of_nodes("pid")[1] not in {crashed, None})
    assert of_nodes("state") == ["failed", "up", "up"]


@pytest.mark.fault
@outside.needs("/proc")
def test_failed_node_stays_down_when_the_supervisor_is_replaced(cache):
    cache.fail_node(0)
    pids = of_nodes("pid")

    kill_and_wait_for_successor("supervisor.py")

    wait_until(lambda: control.apply_faults(_local.folder_of("shop")))
    assert (of_nodes("pid"), of_nodes("state")) == (pids, ["failed", "up", "up"])
    cache.recover_node(0)
    assert of_nodes("state") == ["up"] * 3


@pytest.mark.slow
def test_fleet_returns_after_its_folder_is_deleted(cache):
    # The supervisor may create a file at any time, which would make `rmtree` fail.
    folder = _local.folder_of("shop")
    shutil.rmtree(folder.rename(folder.with_name("deleted")))

    wait_until(lambda: of_nodes("state") == ["up"] * 3 and states(cache) == ["live"] * 3)
    assert cache.put("key", 1)


@pytest.mark.parametrize("url", [URL, PLAIN_URL])
def test_second_process_finds_a_node_failed_and_can_recover_it(cache, url):
    cache.fail_node(0)

    assert run_worker(url, "print(len(cache), cache.servers()[0].state)") == "100 down"
    assert of_nodes("state") == ["failed", "up", "up"]

    run_worker(url, "cache.recover_node(0)")
    wait_until(lambda: states(cache) == ["live"] * 3)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 2])
def test_cache_opens_and_recovers_with_all_nodes_failed(nodes):
    with open_local("shop", nodes=nodes) as first:
        for node in range(nodes):
            first.fail_node(node)

        with Cache.from_url(PLAIN_URL) as second:
            with pytest.raises(NoLiveNodeError):
                second.put("early", 1, 1)

            for node in range(nodes):
                second.recover_node(node)
            assert second.put("key", 1, 1)
            assert second.get("key") == (1, 1)


@pytest.mark.slow
def test_concurrent_starts_share_one_fleet():
    with ThreadPoolExecutor(5) as pool:
        opening = pool.submit(Cache.from_url, URL)
        list(pool.map(lambda number: run_worker(URL, f"cache.put('{number}', 1)"), range(4)))

    with opening.result() as cache:
        assert sorted(cache) == ["0", "1", "2", "3"]

    log = (_local.folder_of("shop") / "log").read_text()
    assert log.count("Server initialized") == 3


def test_one_of_two_concurrent_layouts_wins():
    with ThreadPoolExecutor(2) as pool:
        openings = [pool.submit(Cache.local, "shop", nodes=nodes, timeout=TIMEOUT_SECONDS) for nodes in (2, 3)]

    (winner,) = [opening.result() for opening in openings if not isinstance(opening.exception(), CacheError)]
    with winner:
        assert len(winner.servers()) == len(of_nodes("pid"))


@pytest.mark.parametrize("query", ["nodes=1", "nodes=4", "nodes=3&replicas=3"])
def test_other_layout_is_refused_while_the_cache_is_open(cache, query):
    with pytest.raises(CacheError, match="in use with nodes=3&replicas=2"):
        Cache.from_url(f"local://shop?{query}&memory=16MiB")

    assert len(cache) == 100
    assert look(_local.folder_of("shop"))["bytes_max"] == 3 * (256 << 20)


def test_other_layout_replaces_idle_servers_and_their_faults():
    run_worker(URL, "cache.fail_node(0)")

    with open_local("shop", nodes=2):
        assert of_nodes("state") == ["up", "up"]


@pytest.mark.fault
@outside.needs("previous release")
def test_fleet_replaces_an_idle_server_of_the_previous_release_whose_workers_then_join():
    previous = str(outside.PREVIOUS_RELEASE)
    run_worker(PLAIN_URL, "pass", PYTHONPATH=previous)

    with Cache.from_url(URL) as cache:
        assert of_nodes("state") == ["up"] * 3

        run_worker(PLAIN_URL, "cache.put('key', 1, 1)", PYTHONPATH=previous)
        assert [cache.node(node).get("key") for node in cache.owners("key")] == [(1, 1)] * 2


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_fails_a_node_for_its_parent(cache):
    child = multiprocessing.get_context("fork").Process(target=cache.fail_node, args=(2,))
    child.start()
    child.join(120)

    assert child.exitcode == 0
    assert of_nodes("state") == ["up", "up", "failed"]

    # The parent may not have noticed the failure yet.
    cache.recover_node(2)
    assert cache.stats().entries == 200


def test_async_cache_fails_and_recovers_a_node():
    async def main():
        async with await AsyncCache.from_url(URL) as cache:
            await cache.put("key", 1, 1)
            first, second = await cache.owners("key")

            await cache.fail_node(first)
            assert await cache.get("key") == (1, 1)

            await cache.recover_node(first)
            await cache.fail_node(second)
            assert await cache.get("key") == (1, 1)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("query", "options", "nodes", "replicas", "mebibytes"),
    [
        ("", {"nodes": 5, "replicas": 3, "node_capacity": "1MiB"}, 1, 1, 256),
        ("nodes=3", {"nodes": 5}, 3, 2, 256),
        ("nodes=2", {"replicas": 3, "node_capacity": "16MiB", "write_quorum": 2}, 2, 2, 16),
        ("nodes=2&replicas=1&node_capacity=1MB", {"memory": "1GiB"}, 2, 1, 8),
        ("nodes=2&memory=32MiB", {"node_capacity": "16MiB"}, 2, 2, 32),
    ],
)
@pytest.mark.parametrize("in_django", [False, True])
def test_options_for_nodes_apply_only_with_nodes_in_the_url(in_django, query, options, nodes, replicas, mebibytes):
    url = f"local://shop?timeout={TIMEOUT_SECONDS}&{query}"
    if in_django:
        settings = pytest.importorskip("distributed_consistent_cache.contrib.django._settings")
        shared, _ = settings.shared_cache(url, {name.upper(): value for name, value in options.items()})
        cache = shared.cache()
    else:
        cache = Cache.from_url(url, **options)

    with cache:
        assert cache.replicas == replicas
        assert [server.bytes_max for server in cache.servers()] == [mebibytes << 20] * nodes


@pytest.mark.parametrize(
    ("query", "error", "message"),
    [
        ("nodes=0", ValueError, "nodes must be from 1 to 100"),
        ("nodes=101", ValueError, "nodes must be from 1 to 100"),
        ("nodes=many", TypeError, "nodes"),
        ("nodes=2&replicas=3", ValueError, "replicas.*from 1 to 2"),
        ("replicas=3", ValueError, "pass nodes too"),
        ("node_capacity=1GiB", ValueError, "no nodes"),
        ("nodes=2&node_capacity=1", ValueError, "node_capacity"),
    ],
)
def test_invalid_layout_starts_nothing(query, error, message):
    with pytest.raises(error, match=message):
        Cache.from_url(f"local://shop?{query}")

    assert not _local.home().exists()


def test_unknown_node_is_refused(cache):
    for method in (cache.fail_node, cache.recover_node, cache.node):
        with pytest.raises(ValueError, match="no node 3"):
            method(3)


@pytest.mark.parametrize("arguments", [[URL], [PLAIN_URL, "--nodes", "3", "--replicas", "2"]])
def test_command_starts_shows_and_stops_a_fleet(arguments):
    started = dccache("local", "start", *arguments, "--memory", "16MiB", "--json")
    pids = [node["pid"] for node in json.loads(started.stdout)["nodes"]]
    assert len(set(pids)) == 3
    assert dccache("local", "start", "shop", "--nodes", "4").returncode == 1

    run_worker(PLAIN_URL, "cache.fail_node(0); cache.fail_node(1, lose_memory=False)")
    status = dccache("local", "status", "shop")
    assert status.returncode == 3
    assert all(word in status.stdout for word in ("1/3", "live", "down (fail_node)", "unreachable"))
    assert dccache("fleet", "status", "--server", "local://shop").returncode == 3
    assert "recover_node" in dccache("fleet", "check", "--server", "local://shop").stdout
    assert "recover_node" in dccache("report", "--server", "local://shop").stdout

    wait_until(lambda: dccache("local", "stop", "shop").returncode == 0)
    for pid in pids:
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)

    with Cache.from_url(PLAIN_URL) as single:
        assert [server.bytes_max for server in single.servers()] == [256 << 20]
