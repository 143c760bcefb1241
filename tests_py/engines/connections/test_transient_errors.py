"""A server gives an error for a while. Afterwards, every kind of connection works as before."""

import asyncio
import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import AsyncCache, CacheError
from support import servers
from support.connecting import wait_until_live
from support.helpers import run_background_ticks, wait_until
from support.rewriting_proxy import RewritingProxy

pytestmark = pytest.mark.fault

NO_PRIMARY = "REPLICAOF 127.0.0.1 {port}"
# The commands that cause each error, and those that end it.
FAULTS = {
    "BUSY": ([], ["SCRIPT KILL"]),
    "LOADING": (["DEBUG POPULATE 20000", "CONFIG SET key-load-delay 2000"], ["CONFIG SET key-load-delay 0"]),
    "MASTERDOWN": (["CONFIG SET replica-serve-stale-data no", NO_PRIMARY], ["REPLICAOF NO ONE"]),
    "READONLY": ([NO_PRIMARY], ["REPLICAOF NO ONE"]),
    "OOM": (["CONFIG SET maxmemory-policy noeviction", "CONFIG SET maxmemory 1"], ["CONFIG SET maxmemory 64mb"]),
    "NOREPLICAS": (["CONFIG SET min-replicas-to-write 1"], ["CONFIG SET min-replicas-to-write 0"]),
    "NOAUTH": (["CONFIG SET requirepass new", "CLIENT KILL TYPE normal"], ["ACL SETUSER default nopass"]),
    "maxclients": (["CONFIG SET maxclients 1", "CLIENT KILL TYPE normal"], ["CONFIG SET maxclients 100"]),
}
BLOCKERS = {"BUSY": ("EVAL", "while true do end", 0), "LOADING": ("DEBUG", "RELOAD")}
OPTIONS = "--enable-debug-command local --busy-reply-threshold 1 --loading-process-events-interval-bytes 1024"


@contextlib.contextmanager
def failing(server, error):
    begin, end = FAULTS[error]
    with servers.dial(server.url) as admin, admin.makefile("rb") as replies, ThreadPoolExecutor() as threads:

        def run(command):
            admin.sendall(servers.encode(command.format(port=servers.free_port()).split()))
            return replies.readline()

        for command in begin:
            assert not run(command).startswith(b"-")
        if error in BLOCKERS:
            threads.submit(server.ask, *BLOCKERS[error], seconds=60)
            wait_until(lambda: error.encode() in run("PING"))
        try:
            yield
        finally:
            for command in end:
                assert not run(command).startswith(b"-")


def use_each_connection(cache):
    """Returns whether the calls of threads and tasks work."""
    try:
        cache.set("price", 1)
        cache.incr("visits")
        return asyncio.run(AsyncCache(cache).set("stock", 2)) and cache.get_value("price") == 1
    except CacheError:
        return False


@pytest.mark.parametrize("error", FAULTS)
def test_single_server_and_fleet_recover_with_their_near_cache(error, start_server, connect, caplog):
    server = start_server(*OPTIONS.split())
    options = {"staleness": 0.4, "near_adaptive": False, "timeout": 0.5}
    caches = [connect(server.url, **options), connect([server.url, start_server().url], prefix="fleet:", **options)]
    wait_until(lambda: all(use_each_connection(cache) and cache.stats().near.hears_all for cache in caches))

    with failing(server, error):
        for cache in caches:
            use_each_connection(cache)
            run_background_ticks(cache)
        # Each listener's connection carries a PING in this time.
        time.sleep(options["staleness"])

    for cache in caches:
        wait_until_live(cache)
    wait_until(lambda: all(use_each_connection(cache) and cache.stats().near.hears_all for cache in caches))
    assert "CLIENT TRACKING is unavailable" not in caplog.text


def test_a_server_is_live_again_once_its_user_may_run_info(start_server, connect):
    denying = start_server()
    cache = connect([denying.url, start_server().url])
    wait_until_live(cache)

    denying.ask("ACL", "SETUSER", "default", "-info")
    denying.ask("CLIENT", "KILL", "TYPE", "normal")
    (member,) = (server.id for server in cache.servers() if server.url == denying.url)
    wait_until(lambda: any("ACL SETUSER" in advice for advice in cache.servers()[member].advice))

    denying.ask("ACL", "SETUSER", "default", "+info")
    wait_until_live(cache)


def test_handshake_in_which_one_command_met_a_busy_server_is_repeated(start_server, connect):
    server_section = rb"(?s)=\d+\r\ntxt:# Server.*?\r\n\r\n"
    with RewritingProxy(start_server(), server_section, b"-BUSY a script is running\r\n") as proxy:
        cache = connect([proxy.url, start_server().url])
        assert proxy.rewrites
        proxy.replacement = rb"\g<0>"
        wait_until_live(cache)
