"""The `fleet` command, on real servers."""

import functools
import json
import os
import pty
import re
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from distributed_consistent_cache._cli import loopback
from support import servers
from support.connecting import open_cache
from support.helpers import wait_until
from support.in_process import dccache

COMMAND = [sys.executable, "-m", "distributed_consistent_cache", "fleet"]
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("DCCACHE_")}

# A busy machine can exceed the default timeouts.
connect = functools.partial(open_cache, connect_timeout=60)


def run(*arguments: str, **environment: str) -> "subprocess.CompletedProcess[str]":
    return dccache("fleet", *arguments, **environment)


def run_as_process(*arguments: str, **environment: str) -> "subprocess.CompletedProcess[str]":
    """Its stderr includes log records, which pytest captures in its own process."""
    return subprocess.run(
        [*COMMAND, *arguments],
        capture_output=True,
        text=True,
        timeout=120,
        env=ENVIRONMENT | environment,
        check=False,
    )


@pytest.fixture
def three() -> Iterator[list[servers.Server]]:
    started = [servers.Server() for _ in range(3)]
    yield started
    for server in started:
        server.kill()


def fits(text: str) -> bool:
    return all(len(line) <= 80 and "\x1b" not in line and "\r" not in line for line in text.splitlines())


def urls_of(some: list[servers.Server]) -> str:
    return " ".join(server.url for server in some)


def test_status_shows_the_state_of_each_server(three: list[servers.Server]) -> None:
    where = {"DCCACHE_SERVERS": urls_of(three)}
    with connect([server.url for server in three], replicas=2) as cache:
        cache.put("key", 1)
        wait_until(lambda: all(server.state == "live" for server in cache.servers()))
        done = run("status", **where)
        assert (done.returncode, done.stderr, fits(done.stdout)) == (0, "", True), done.stdout
        assert done.stdout.startswith("3 servers, 2 replicas of each entry; all live\n")
        assert all(server.url in done.stdout.replace("\n  ", "") for server in three)
        three[0].ask("CONFIG", "SET", "maxmemory", "0")
        three[1].kill()
        done = run_as_process("status", "--json", "--server", three[0].url)
        assert done.stderr == ""
        said = json.loads(done.stdout)
        assert (done.returncode, said["well"], said["replicas"]) == (3, False, 2)
        by_address = {server["address"]: server for server in said["servers"]}
        assert [by_address[server.url]["state"] for server in three] == ["live", "down", "live"]
        assert "maxmemory" in by_address[three[0].url]["advice"][0]
        text = run("status", **where).stdout
        assert fits(text)
        assert "1 of them not live" in text
        assert "nothing listens there" in " ".join(text.split())


def test_a_cluster_shows_its_primaries_and_refuses_membership_changes(three: list[servers.Server]) -> None:
    with loopback.cluster(servers.program(), Path(three[0].folder.name, "cluster")) as cluster:
        where = {"DCCACHE_SERVERS": cluster.primaries[0].url}
        with connect(cluster.primaries[0].url, decode="plain") as cache:
            assert cache.put_many({f"key {number}": number for number in range(100)}, 1) == []
        done = run_as_process("repair", **where)
        assert (done.returncode, done.stderr, fits(done.stdout)) == (0, "", True), done.stdout
        assert "3 servers, each entry written to one of them; all live" in done.stdout
        assert all(f":{primary.port}\n" in done.stdout for primary in cluster.primaries)
        done = run("check", **where)
        assert (done.returncode, done.stdout.partition(":")[0]) == (0, "100 keys, each written to one server")
        for action in (["add", three[0].url], ["remove", "0"]):
            done = run(*action, **where)
            assert (done.returncode, done.stdout) == (2, "")
            assert "own tools" in done.stderr
        cluster.primaries[1].process.kill()
        done = run("check", **where)
        assert done.returncode == 3
        assert done.stdout.endswith("A server is down, and its keys were not counted.\n")


@pytest.mark.parametrize("given", [1, 2])
def test_command_does_not_create_a_missing_cache(three: list[servers.Server], given: int) -> None:
    urls = " ".join(server.url for server in three[::2][:given])
    for action in (["status"], ["check"], ["repair"], ["add", three[1].url], ["remove", "0"]):
        done = run(*action, "--server", urls, "--prefix", "absent:")
        is_new_fleet = (action, given) == (["status"], 2)
        said, other = (done.stdout, done.stderr) if is_new_fleet else (done.stderr, done.stdout)
        assert (done.returncode, other) == (0 if is_new_fleet else 1, "")
        assert 'prefix "absent:"' in " ".join(said.split())
    assert three[0].ask("DBSIZE") == 0


def test_status_suggests_the_prefix_option_if_the_default_prefix_has_no_cache(three: list[servers.Server]) -> None:
    open_cache(three[0].url, prefix="shop:").close()
    done = run("status", "--server", three[0].url)
    assert (done.returncode, "--prefix" in done.stderr) == (1, True)
    assert "--prefix" not in run("status", "--server", three[0].url, "--prefix", "dcc:").stderr


def test_a_single_server_needs_no_membership_record_and_gets_none(three: list[servers.Server]) -> None:
    connect(three[0].url).close()
    done = run("status", "--server", three[0].url)
    assert (done.returncode, done.stdout.splitlines()[0]) == (0, "1 server; live")
    done = run("check", "--server", three[0].url)
    assert (done.returncode, done.stdout.partition(",")[0]) == (0, "0 keys")
    assert three[0].ask("KEYS", "*") == [b"dcc:~ledger"]


def test_check_lists_differing_keys_without_changes_and_repair_fixes_them(three: list[servers.Server]) -> None:
    where = {"DCCACHE_SERVERS": urls_of(three), "DCCACHE_PREFIX": "shop:"}
    options = {"prefix": "shop:", "report_interval": None}
    with connect([server.url for server in three], replicas=3, write_quorum="all", **options) as cache:
        wait_until(lambda: all(server.state == "live" for server in cache.servers()))
        assert cache.put_many({f"key {number}": number for number in range(2000)}, 1) == []
    done = run("check", **where)
    assert (done.returncode, done.stderr) == (0, "")
    # A bar is for people.
    assert done.stdout == "2,000 keys: all replicas agree\n"
    # Behind the back of all clients.
    assert three[0].ask("DEL", "shop:key 7", "shop:key 8") == 2
    assert three[0].ask("RENAME", "shop:key 1", "elsewhere") == b"OK"
    with connect([three[1].url, three[2].url], **options) as cache:
        assert cache.put("key 2", "newer", 2)
    # The repair lease of the closed client must expire first, or it would count as a change.
    wait_until(lambda: all(server.ask("PTTL", key) == -1 for server in three for key in server.ask("KEYS", "shop:~*")))
    keys = [set(server.ask("KEYS", "*")) for server in three]
    done = run("check", **where)
    assert (done.returncode, done.stderr, fits(done.stdout)) == (3, "", True)
    assert "1,997 agree" in done.stdout
    assert "3 are missing on a server" in done.stdout
    assert re.search(r"^key 7 +missing +\d$", done.stdout, re.MULTILINE)
    said = json.loads(run("check", "--json", **where).stdout)
    assert {of["key"] for of in said["named"]} == {"key 1", "key 7", "key 8"}
    assert (said["well"], said["keys"], said["missing"], said["older"]) == (False, 2000, 3, 0)
    assert [set(server.ask("KEYS", "*")) for server in three] == keys
    done = run_as_process("repair", **where)
    assert (done.returncode, done.stderr, fits(done.stdout)) == (0, "", True)
    assert "All servers are up and in sync." in done.stdout
    assert run("check", **where).returncode == 0


@pytest.mark.parametrize("keys", [0, 50])
def test_check_names_a_dead_server_and_advises_no_repair(three: list[servers.Server], keys: int) -> None:
    with connect([server.url for server in three]) as cache:
        cache.put_many({f"key {number}": number for number in range(keys)}, 1)
        dead = next(server.id for server in cache.servers() if server.address == three[1].url)
    three[1].kill()

    done = run("check", "--server", urls_of(three))

    assert (done.returncode, fits(done.stdout)) == (3, True)
    assert f"Server {dead} is down. Start it" in done.stdout
    assert "repair" not in done.stdout
    assert "sample key" not in done.stdout


def test_check_accepts_a_replica_that_only_lacks_a_tombstone(three: list[servers.Server]) -> None:
    with connect([server.url for server in three], replicas=3, write_quorum="all", prefix="shop:") as cache:
        wait_until(lambda: all(server.state == "live" for server in cache.servers()))
        cache.put("key", "value", 1)
        cache.remove("key", 2)
    assert three[0].ask("DEL", "shop:key") == 1

    done = run("check", "--prefix", "shop:", "--server", urls_of(three))

    assert (done.returncode, done.stdout) == (0, "1 key: all replicas agree\n")


def test_repair_names_the_dead_server_that_keeps_it_incomplete(three: list[servers.Server]) -> None:
    with connect([server.url for server in three]) as cache:
        dead = next(server.id for server in cache.servers() if server.address == three[1].url)
    three[1].kill()

    done = run("repair", "--server", urls_of(three))

    assert (done.returncode, fits(done.stdout)) == (3, True)
    assert done.stdout.startswith(f"The repair is incomplete. Server {dead} is down. Start it")


def test_status_is_unhealthy_while_keys_are_moving(three: list[servers.Server]) -> None:
    with connect([server.url for server in three]) as cache:
        cache.sync()
        # The keys move 3 seconds later, and only if a client is left.
        cache.remove_server(0)

    done = run("status", "--server", urls_of(three))

    assert (done.returncode, done.stdout.splitlines()[0].endswith("; keys are moving")) == (3, True)


@pytest.mark.fault
def test_repair_with_watch_refills_each_restarted_server(three: list[servers.Server], tmp_path: Path) -> None:
    rows = {f"key {number}": number for number in range(300)}
    with connect([server.url for server in three], prefix="shop:") as cache:
        assert cache.put_many(rows, 1, write_quorum=2) == []

    log = tmp_path / "log"
    command = [*COMMAND, "repair", "--watch", "--json", "--server", three[0].url, "--prefix", "shop:"]

    def last_states() -> list[str]:
        lines = log.read_text().split("\n")[:-1]
        return sorted(server["state"] for server in json.loads(lines[-1])["servers"]) if lines else []

    with log.open("w") as output, subprocess.Popen(command, stdout=output, env=ENVIRONMENT) as watcher:
        try:
            wait_until(lambda: last_states() == ["live"] * 3)
            for server in three:
                server.kill()
                wait_until(lambda: last_states() == ["down", "live", "live"])
                server.start()
                wait_until(lambda: last_states() == ["live"] * 3)

            watcher.send_signal(signal.SIGINT)
            assert watcher.wait(60) == 130
        finally:
            watcher.kill()

    with connect([server.url for server in three], prefix="shop:") as cache:
        assert len(cache.get_many(rows)) == len(rows)


@pytest.mark.fault
def test_adding_and_removing_servers_rebalances_entries(three: list[servers.Server]) -> None:
    first, second, third = three
    where = {"DCCACHE_SERVERS": first.url}
    with connect([first.url, second.url], replicas=1) as cache:
        assert cache.put_many({f"key {number}": number for number in range(300)}, 1) == []
        done = run_as_process("add", third.url, **where)
        assert (done.returncode, done.stderr, fits(done.stdout)) == (0, "", True), done.stdout
        assert "3 servers, each entry written to one of them; all live" in done.stdout
        assert third.ask("DBSIZE") > 50
        gone = next(server.id for server in cache.servers() if server.address == second.url)
        done = run("remove", str(gone), "--json", **where)
        assert (done.returncode, len(json.loads(done.stdout)["servers"])) == (0, 2)
        second.kill()
        assert len(cache.get_many(f"key {number}" for number in range(300))) == 300


def test_unreachable_server_is_not_added(three: list[servers.Server]) -> None:
    with connect(three[0].url) as cache:
        done = run("add", f"unix://{three[0].folder.name}/absent", "--server", three[0].url)
        assert (done.returncode, done.stdout) == (1, "")
        assert len(cache.servers()) == 1


@pytest.mark.slow
def test_wrong_usage_is_reported_and_no_password_is_printed(three: list[servers.Server]) -> None:
    secret = f"valkey://app:sesame@127.0.0.1:{servers.free_port()}"
    for arguments in (
        ["status"],
        ["status", secret],
        ["status", "--server", "valkey://app:se/same@127.0.0.1:no-port"],
        ["remove", "x", "--server", secret],
        ["status", "--server", secret, f"--json={secret}"],
    ):
        done = run(*arguments)
        assert (done.returncode, done.stdout) == (2, ""), done
        assert "same" not in done.stderr
    for flags in ([], ["--json"]):
        done = run_as_process("status", "--server", secret, *flags)
        assert done.returncode == 1
        assert "nothing listens there" in " ".join((done.stdout + done.stderr).split())
        assert "sesame" not in done.stdout + done.stderr
    with connect(three[0].url) as cache:
        cache.put("\x1b[2J\u202e", 1)
    assert run("remove", "9", "--server", three[0].url).returncode == 2


@pytest.mark.timing
@pytest.mark.parametrize("action", ["repair", "check"])
def test_ctrl_c_interrupts_the_command_and_erases_the_progress_bar(action: str, three: list[servers.Server]) -> None:
    with connect([server.url for server in three]) as cache:
        cache.put_many({f"key {number}": number for number in range(60_000)}, 1)
    leader, follower = pty.openpty()
    process = subprocess.Popen(
        [*COMMAND, action],
        stdin=follower,
        stdout=follower,
        stderr=subprocess.PIPE,
        env=ENVIRONMENT | {"TERM": "xterm", "COLUMNS": "80", "DCCACHE_SERVERS": urls_of(three)},
        start_new_session=True,
    )
    os.close(follower)
    seen = b""
    try:
        deadline = time.monotonic() + 60
        while not re.search(rb"#.* [1-9]\d? of 100", seen):
            assert time.monotonic() < deadline, seen
            if select.select([leader], [], [], 1)[0]:
                seen += os.read(leader, 65_536)
        process.send_signal(signal.SIGINT)
        pressed = time.monotonic()
        _, errors = process.communicate(timeout=30)
        assert (process.returncode, errors) == (130, b"interrupted\n")
        # A machine that is busy with other tests takes its time to end a process.
        assert time.monotonic() - pressed < 2
        seen += os.read(leader, 65_536)
    finally:
        process.kill()
        os.close(leader)
    assert seen.endswith(b"\r\x1b[K")
