"""Which servers a client takes for the fleet, and which member lists it refuses."""

import json
import socket
from pathlib import Path

import pytest

from compat import server_dump
from distributed_consistent_cache import NoLiveNodeError
from support.helpers import copies, run_background_ticks, wait_until
from support.in_process import dccache
from support.servers import free_port

LATER_RECORD = b"dcc-fleet 12 \xff in an unknown layout"
SHARED_HOST = "too many of their replicas on its host"


def urls_of(servers):
    return ",".join(server.url for server in servers)


def needs_loopback(host):
    try:
        socket.create_server((host, 0)).close()
    except OSError:
        pytest.skip(f"{host} is not a loopback address here")


@pytest.mark.parametrize("host", ["localhost", "LOCALHOST"])
def test_restarted_members_are_recognised_under_another_host_name(start_server, connect, host):
    ports = [free_port(), free_port()]
    servers = [start_server("--port", str(port)) for port in ports]
    with connect([f"valkey://127.0.0.1:{port}" for port in ports], unsigned=True) as first:
        assert first.sync().converged
        members = [server.address for server in first.servers()]
    server_dump.restart(servers)

    second = connect([f"redis://{host}:{port}/0" for port in reversed(ports)], unsigned=True)

    assert [server.address for server in second.servers()] == members
    assert second.put("price", 12, 1, write_quorum=2)


def test_restarted_member_is_recognised_through_a_symbolic_link(start_server, connect):
    servers = [start_server(), start_server()]
    with connect(urls_of(servers)) as first:
        assert first.sync().converged
    server_dump.restart(servers)
    Path(f"{servers[0].socket}-link").symlink_to(servers[0].socket)

    assert len(connect(f"{servers[0].url}-link").servers()) == 2


def test_server_restored_from_a_members_backup_is_refused_at_another_ip_with_the_same_port(start_server, connect):
    needs_loopback("127.0.0.2")
    port = str(free_port())
    member = start_server("--port", port)
    backup = start_server("--port", port, "--bind", "127.0.0.2")
    assert connect([f"valkey://127.0.0.1:{port}", start_server().url], unsigned=True).sync().converged
    for key in ("dcc:~ring", "dcc:~ledger"):
        backup.ask("RESTORE", key, 0, member.ask("DUMP", key))

    with pytest.raises(NoLiveNodeError, match="restoring a backup"):
        connect(f"valkey://127.0.0.2:{port}", unsigned=True)


@pytest.mark.parametrize("count", [1, 3])
def test_record_of_a_later_format_is_refused_and_nothing_is_written(start_server, connect, count):
    servers = [start_server() for _ in range(count)]
    servers[0].ask("SET", "dcc:~ring", LATER_RECORD)

    with pytest.raises(NoLiveNodeError, match=r"newer release .* upgrade"):
        connect(urls_of(servers))

    assert "upgrade" in dccache("fleet", "status", "--server", urls_of(servers)).stderr
    assert servers[0].ask("GET", "dcc:~ring") == LATER_RECORD
    assert sum(server.ask("DBSIZE") for server in servers) == 1


@pytest.mark.parametrize("count", [1, 2])
def test_running_client_stops_at_a_record_of_a_later_format(start_server, connect, count):
    servers = [start_server() for _ in range(count)]
    cache = connect(urls_of(servers))
    servers[0].ask("SET", "dcc:~ring", LATER_RECORD)
    run_background_ticks(cache, 2)

    with pytest.raises(NoLiveNodeError, match="upgrade"):
        cache.put("price", 12, 1)
    run_background_ticks(cache)

    assert servers[0].ask("GET", "dcc:~ring") == LATER_RECORD
    assert not any(server.ask("EXISTS", "dcc:price") for server in servers)


def test_server_of_another_fleet_or_a_later_release_is_not_added(start_server, connect):
    cache = connect([start_server().url, start_server().url])
    taken = start_server()
    other = connect([taken.url, start_server().url])
    other.put("price", 12, 1)
    later = start_server()
    later.ask("SET", "dcc:~ring", LATER_RECORD)

    for server, cause in ((taken, "another fleet"), (later, "upgrade")):
        with pytest.raises(NoLiveNodeError, match=cause):
            cache.add_server(server.url)

    assert (len(cache.servers()), copies(other, "price")) == (2, 2)


@pytest.mark.parametrize("given", [1, 2])
def test_put_command_on_some_empty_servers_does_not_shrink_the_applications_fleet(start_server, connect, given):
    servers = [start_server() for _ in range(3)]
    done = dccache("put", "probe", "1", "--server", urls_of(servers[:given]))
    assert "Started a new cache" in done.stderr

    cache = connect(urls_of(servers), replicas=3)

    assert (len(cache.servers()), cache.replicas, cache.get("probe")[0]) == (3, 3, "1")


def test_put_command_does_not_let_a_longer_url_list_grow_an_existing_cache(start_server, connect):
    servers = [start_server(), start_server()]
    connect(servers[0].url)
    assert dccache("put", "probe", "1", "--server", servers[0].url).stderr == ""

    assert len(connect(urls_of(servers)).servers()) == 1


def test_client_that_connects_later_warns_about_a_smaller_fleet(start_server, connect, caplog):
    servers = [start_server() for _ in range(3)]
    connect(urls_of(servers[:2])).close()
    hidden = [Path(server.socket).rename(f"{server.socket}.hidden") for server in servers[:2]]
    connect(urls_of(servers), connect_timeout=None)

    for path in hidden:
        path.rename(path.with_suffix(""))

    wait_until(lambda: f"{servers[2].url}: not used" in caplog.text)


@pytest.mark.parametrize(
    ("hosts", "replicas", "warns"), [("112", 2, True), ("112", 3, False), ("111", 2, False), ("12", 2, False)]
)
def test_replicas_on_one_of_several_hosts_are_reported(start_server, connect, caplog, hosts, replicas, warns):
    needs_loopback("127.0.0.2")
    urls = []
    for host in hosts:
        port = free_port()
        start_server("--port", str(port), "--bind", f"127.0.0.{host}")
        urls.append(f"valkey://127.0.0.{host}:{port}")

    cache = connect(urls, replicas=replicas, unsigned=True)

    advised = {server.address for server in cache.servers() if SHARED_HOST in str(server.advice)}
    assert advised == set(urls[:2] if warns else [])
    if warns:
        wait_until(lambda: SHARED_HOST in caplog.text)
    for command in (["fleet", "check"], ["report"]):
        output = dccache(*command, "--server", urls[0]).stdout
        assert (SHARED_HOST in " ".join(output.split())) == warns
    assert bool(json.loads(dccache("fleet", "check", "--json", "--server", urls[0]).stdout)["warnings"]) == warns


def test_fleet_command_suggests_another_prefix_only_if_the_default_has_no_cache(start_server):
    server = start_server()

    def suggests_prefix(*arguments):
        done = dccache("fleet", "status", "--server", server.url, *arguments)
        assert done.returncode == 1
        return "DCCACHE_PREFIX" in done.stderr

    assert suggests_prefix()
    assert not suggests_prefix("--prefix", "dcc:")
    server.ask("CONFIG", "SET", "requirepass", "secret")
    assert not suggests_prefix()
