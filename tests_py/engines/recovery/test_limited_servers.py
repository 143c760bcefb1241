"""Recovery on servers that lack a command, refuse a login for a while, or change behind their address."""

import asyncio
import logging
import re
import shutil
import subprocess
import time

import pytest

from distributed_consistent_cache import AsyncCache, CacheError
from faults.proxy import Proxy
from support.helpers import run_background_ticks, wait_until
from support.servers import free_port, listens

USER = ("ACL", "SETUSER", "app", "on", ">secret", "~*")


def url_of_user(server):
    return server.url.replace("//", "//app:secret@")


def start_pair(start, *options):
    """A primary, and a replica that receives its writes."""
    port = str(free_port())
    (primary,) = start(1, "--port", port, "--repl-diskless-sync-delay", "0", *options).servers
    (replica,) = start(1, "--replicaof", "127.0.0.1", port).servers
    wait_until(lambda: b"state=online" in primary.ask("INFO", "replication"))
    primary.ask("SET", "streamed", 1)
    wait_until(lambda: replica.ask("EXISTS", "streamed"))
    return primary, replica


@pytest.mark.timing
@pytest.mark.parametrize(
    "options",
    [("--rename-command", "WAIT", ""), ("--user", "default", "on", "nopass", "~*", "+@all", "-wait")],
    ids=["missing", "denied"],
)
def test_close_logs_only_a_lagging_replica_if_the_wait_command_is_unavailable(start, connect, caplog, options):
    caplog.set_level(logging.ERROR)
    primary, replica = start_pair(start, *options)
    with connect(primary.url) as cache:
        cache.remove("price")
    assert (replica.ask("EXISTS", "dcc:price"), caplog.text) == (1, "")

    with connect(primary.url) as cache:
        replica.stop()
        cache.remove("stock")
    assert "has not confirmed" in caplog.text


def test_acl_rule_from_the_error_message_allows_the_wait_command(start, connect):
    primary, _ = start_pair(start)
    primary.ask(*USER)
    with pytest.raises(CacheError) as refusal:
        connect(url_of_user(primary))
    primary.ask(*USER, *re.search(r"the rule (.*?) \(ACL", str(refusal.value))[1].split())

    with connect(url_of_user(primary)) as cache:
        cache.remove("price")

    assert re.search(rb"cmdstat_wait:calls=[1-9]", primary.ask("INFO", "commandstats"))


@pytest.mark.timing
def test_removed_values_do_not_return_if_the_acl_user_is_recreated_seconds_after_a_restart(start, connect):
    site = start(1)
    (server,) = site.servers
    server.ask(*USER, "+@all")
    caches = {f"row:{number}": connect(url_of_user(server)) for number in range(6)}
    reader = caches["row:0"]
    reader.put_many(dict.fromkeys([*caches, "session"], "old"))
    server.ask("SAVE")
    for key, cache in caches.items():
        cache.remove(key)

    with site.down():
        pass
    # Long enough for an exponential backoff to spread the clients over several seconds.
    time.sleep(8)
    server.ask(*USER, "+@all")

    wait_until(lambda: all(cache.servers()[0].state != "down" for cache in caches.values()), seconds=1.5)
    assert list(reader.get_many([*caches, "session"])) == ["session"]


@pytest.mark.parametrize("newcomer", ["event loop", "write connection"])
def test_all_connections_move_once_one_finds_another_server_behind_the_address(start, connect, socket_folder, newcomer):
    old, new = start(2).servers
    path = str(socket_folder / "s")
    connect(new.url).put("server", "new")

    with Proxy(old.socket, path) as proxy, connect(f"unix://{path}", near=None) as cache:
        cache.put("server", "old", 1)
        run_background_ticks(cache)
        proxy.target = new.socket

        if newcomer == "event loop":
            asyncio.run(AsyncCache(cache).get("other"))
        else:
            # As an idle timeout does. The first connection carries the heartbeats.
            _, *others = re.findall(rb"(?m)^id=(\d+) .* name=dcc", old.ask("CLIENT", "LIST"))
            for connection_id in others:
                old.ask("CLIENT", "KILL", "ID", connection_id)
            cache.put("other", 1)

        assert cache.get_value("server") == "new"


@pytest.mark.parametrize("command", ["EVALSHA", "GETRANGE"])
def test_write_names_the_reason_when_scripts_load_but_cannot_run(start, command):
    cache = start(1, "--rename-command", command, "").connect()

    with pytest.raises(CacheError, match=r"it lacks a command|Error running script"):
        cache.incr("visits")


@pytest.mark.skipif(not shutil.which("kvrocks"), reason="needs kvrocks")
def test_kvrocks_is_refused_because_of_its_scripts(connect, socket_folder):
    folder = socket_folder
    options = ["--bind", "127.0.0.1", "--port", str(free_port()), "--dir", folder, "--unixsocket", folder / "s"]

    with subprocess.Popen([shutil.which("kvrocks"), *options], stdout=subprocess.DEVNULL) as server:
        try:
            wait_until(lambda: listens(folder / "s"))
            with pytest.raises(CacheError, match=r"cannot run the Lua scripts.*Kvrocks"):
                connect(f"unix://{folder}/s")
        finally:
            server.kill()
