"""The command that looks after servers of `Cache.local`, as a shell runs it."""

import json
import subprocess
import sys

from distributed_consistent_cache import Cache
from support import outside
from support.connecting import open_local

pytestmark = outside.needs("server")


def run(*arguments: str) -> "subprocess.CompletedProcess[str]":
    command = [sys.executable, "-m", "distributed_consistent_cache", "local", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def test_a_server_that_was_started_stays_until_it_is_stopped() -> None:
    done = run("start", "shop", "--memory", "64MiB")
    assert (done.returncode, done.stderr) == (0, "")
    with open_local("shop") as cache:
        cache.put("key", "value")
        used = run("stop", "shop")
        assert used.returncode == 3
        assert used.stdout.startswith("Not stopped yet: the local cache 'shop' is in use. It stops 10 seconds")
        assert cache.get("key")[0] == "value"
    said = json.loads(run("start", "shop", "--json").stdout)
    assert (said["name"], said["runs"], said["stays"], said["bytes_max"]) == ("shop", True, True, 64 << 20)
    stopped = run("stop", "shop")
    assert (stopped.returncode, stopped.stdout, stopped.stderr) == (0, "Stopped the local cache 'shop'.\n", "")
    for action, code in (("status", 3), ("stop", 0)):
        done = run(action, "shop")
        assert (done.returncode, done.stdout) == (code, "The local cache 'shop' is not running.\n")


def test_a_mistyped_name_is_reported_with_the_running_ones() -> None:
    with open_local("shop"):
        for action in ("status", "stop"):
            assert run(action, "shpo").stdout == "There is no local cache named 'shpo'. Running: 'shop'.\n"


def test_status_says_how_to_recover_a_failed_node_and_logs_nothing() -> None:
    with open_local("shop", nodes=2) as cache:
        cache.fail_node(1)
        status = run("status", "shop")
        listed = run("list")

    assert (status.returncode, status.stderr, listed.stderr) == (3, "", "")
    assert "until a client calls recover_node" in status.stdout


def test_list_shows_running_servers_with_escaped_names() -> None:
    assert run("list").stdout == "No local:// server is running for this user.\n"
    with Cache.local("shop"), Cache.local("\x1b[2J" + "x" * 100):
        done = run("list")
        assert (done.returncode, done.stderr) == (0, "")
        assert "\x1b" not in done.stdout
        assert all(len(line) <= 80 for line in done.stdout.splitlines())
        assert len(json.loads(run("list", "--json").stdout)["servers"]) == 2
        status = run("status", "shop").stdout
        assert status.startswith("name  clients ")
        assert "unix:///" in status


def test_wrong_usage_and_impossible_requests_are_reported() -> None:
    assert run("start", "shop", "--memory", "much").returncode == 2
    assert run("stop").returncode == 2
    missing = run("stop", "absent")
    assert (missing.returncode, missing.stdout) == (0, "There is no local cache named 'absent'.\n")
