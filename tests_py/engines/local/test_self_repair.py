"""Without any application, a local cache survives the death of any one of its processes, and leaves none behind."""

import os
import shutil
import signal
import subprocess
import sys
import threading

import pytest

from distributed_consistent_cache import _local
from distributed_consistent_cache._local import control, folders
from support import outside
from support.connecting import open_local
from support.helpers import wait_until
from support.in_process import dccache

from .processes import (
    ROWS,
    is_alive,
    kill_and_wait_for_successor,
    kill_server,
    kill_supervisor_and_watchdog,
    of_nodes,
    paused,
    pid_of,
    pids_of,
    rows_found,
    start_and_fill,
    status,
    wait_until_healthy,
)

pytestmark = [outside.needs("server"), outside.needs("/proc")]


@pytest.mark.fault
def test_restarted_servers_are_refilled_under_every_prefix():
    start_and_fill(2, ["dcc:", "other:"])

    for node in range(2):
        kill_server(node)
        wait_until_healthy()

    assert [rows_found("dcc:"), rows_found("other:")] == [len(ROWS)] * 2


@pytest.mark.fault
def test_flushed_server_is_refilled():
    start_and_fill(2)

    for files in folders.nodes_of(_local.folder_of("shop")):
        assert control.send_command(files.socket, "FLUSHALL", seconds=30) == "+OK"
        wait_until_healthy()

    assert rows_found() == len(ROWS)


def test_status_is_unhealthy_until_a_restarted_server_is_in_sync():
    start_and_fill(2, ["other:"])
    wait_until_healthy()

    with paused(pid_of("watchdog.py")):
        kill_server(1)

        code, found = status()
        assert (code, found["well"]) == (3, False)
        assert [(node["state"], node["sync"]) for node in found["nodes"]] == [("up", "live"), ("up", "cold")]

        text = dccache("local", "status", "shop").stdout
        assert all(words in text for words in ("1/2", "needs resync", "Not all replicas are in sync"))
        assert "1/2" in dccache("local", "list").stdout


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_servers_outlive_their_supervisor_and_the_next_one_stops_them(nodes, number):
    start_and_fill(nodes)
    pids = of_nodes("pid")

    kill_and_wait_for_successor("supervisor.py", number)

    assert rows_found() == len(ROWS)
    assert of_nodes("pid") == pids

    wait_until(lambda: dccache("local", "stop", "shop").returncode == 0)
    wait_until(lambda: not any(map(is_alive, pids)) and not pids_of("supervisor.py") + pids_of("watchdog.py"))


@pytest.mark.fault
@pytest.mark.parametrize("script", ["supervisor.py", "watchdog.py"])
def test_repair_goes_on_after_the_death_of(script):
    start_and_fill(2)
    kill_and_wait_for_successor(script)

    for node in range(2):
        kill_server(node)
        wait_until_healthy()

    assert rows_found() == len(ROWS)


def test_next_supervisor_adopts_a_node_that_is_cut_off():
    with open_local("shop", nodes=2, replicas=1) as cache:
        cache.put_many(ROWS, 1)
        pids = of_nodes("pid")
        cache.fail_node(1, lose_memory=False)

        kill_and_wait_for_successor("supervisor.py")
        assert of_nodes("state") == ["up", "cut off"]

        cache.recover_node(1)
        assert of_nodes("pid") == pids
        assert len(cache.get_many(ROWS)) == len(ROWS)


def test_fail_node_waits_for_a_supervisor_that_does_not_listen_yet():
    with open_local("shop", nodes=2, replicas=1) as cache, paused(supervisor := pid_of("supervisor.py")):
        (_local.folder_of("shop") / folders.CONTROL).unlink()
        resume = threading.Timer(0.3, os.kill, [supervisor, signal.SIGCONT])
        resume.start()
        try:
            cache.fail_node(1, lose_memory=False)
        finally:
            resume.join()

        assert of_nodes("state") == ["up", "cut off"]


def test_next_client_has_the_servers_adopted_if_supervisor_and_watchdog_are_gone():
    start_and_fill(2)
    pids = of_nodes("pid")
    kill_supervisor_and_watchdog()

    assert rows_found() == len(ROWS)
    assert of_nodes("pid") == pids
    assert control.is_supervised(_local.folder_of("shop"))


def test_stop_ends_servers_that_have_no_supervisor():
    start_and_fill(2)
    pids = of_nodes("pid")
    kill_supervisor_and_watchdog()

    wait_until(lambda: dccache("local", "stop", "shop").returncode == 0)

    wait_until(lambda: not any(map(is_alive, pids)))


@pytest.mark.slow
def test_watchdog_ends_the_servers_if_supervisor_and_folder_are_gone():
    start_and_fill(2)
    # The repair has then run, so the watchdog knows the servers.
    kill_server(0)
    wait_until_healthy()
    watchdog = pid_of("watchdog.py")
    pids = [*of_nodes("pid"), watchdog]

    with paused(watchdog):
        os.kill(pid_of("supervisor.py"), signal.SIGKILL)
        shutil.rmtree(_local.folder_of("shop"))

    wait_until(lambda: not any(map(is_alive, pids)))


@pytest.mark.slow
def test_adopted_servers_stop_when_idle_although_they_are_repaired_and_watched():
    with open_local("shop", nodes=2):
        pids = of_nodes("pid")
        kill_and_wait_for_successor("supervisor.py")

    wait_until(lambda: not status()[1]["runs"])
    wait_until(lambda: not any(map(is_alive, pids)) and not pids_of("supervisor.py") + pids_of("watchdog.py"))


@pytest.mark.fault
@outside.needs("previous release")
def test_worker_of_the_previous_release_uses_adopted_servers_and_fails_a_node():
    start_and_fill(3)
    kill_and_wait_for_successor("supervisor.py")
    pids = of_nodes("pid")

    run_previous_release("cache.fail_node(0); cache.recover_node(0); cache.put('old', 1, 1)")

    assert of_nodes("pid")[1:] == pids[1:]
    with open_local("shop") as cache:
        assert (len(cache), cache.get("old")) == (len(ROWS) + 1, (1, 1))


@pytest.mark.fault
@outside.needs("previous release")
def test_servers_of_the_previous_releases_supervisor_are_used_resized_and_adopted():
    run_previous_release("cache.put('old', 1, 1)")

    with open_local("shop", nodes=3) as cache:
        cache.fail_node(0)
        cache.recover_node(0)
        assert cache.get("old") == (1, 1)
        wait_until_healthy()

        assert cache.add_node() == 3
        pids = of_nodes("pid")
        kill_supervisor_and_watchdog()

        with open_local("shop") as adopter:
            wait_until_healthy()
            assert (adopter.get("old"), of_nodes("pid")) == ((1, 1), pids)

    wait_until(lambda: dccache("local", "stop", "shop").returncode == 0)


@pytest.mark.fault
@outside.needs("previous release")
def test_worker_of_the_previous_release_follows_added_and_removed_nodes():
    start_and_fill(3)
    with open_local("shop") as cache:
        cache.add_node()
        cache.remove_node(0)

    found = run_previous_release("print(len(cache), [server.id for server in cache.servers()])")

    assert found == f"{len(ROWS)} [1, 2, 3]"


def run_previous_release(code):
    opening = (
        "from distributed_consistent_cache import Cache; cache = Cache.from_url('local://shop?nodes=3&timeout=20')"
    )
    environment = os.environ | {"PYTHONPATH": str(outside.PREVIOUS_RELEASE)}
    command = [sys.executable, "-c", f"{opening}; {code}"]
    return subprocess.check_output(command, env=environment, text=True, timeout=120).strip()
