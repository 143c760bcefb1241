"""A client causes no denials under the documented ACL rules, and backs off when it is refused."""

import asyncio
import itertools
import re
import time

import pytest

from distributed_consistent_cache import AsyncCache, CacheError, NoLiveNodeError, ValueTooLargeError
from distributed_consistent_cache._runtime import credentials
from support import topologies
from support.helpers import wait_until
from support.paths import DOCS

MANUAL = (DOCS / "servers.md").read_text(encoding="utf-8")
RULE = re.search(r"user app on \S+ \S+ (.*)", MANUAL)[1].split()
SENTINEL_RULE = re.search(r"A Sentinel's user needs `(.*?)`", MANUAL)[1].split()


def denials(server):
    """How often each command was denied."""
    entries = [dict(zip(entry[::2], entry[1::2], strict=True)) for entry in server.ask("ACL", "LOG")]
    return {entry[b"object"].decode(): entry[b"count"] for entry in entries}


def heartbeats(server):
    found = re.search(rb"cmdstat_time:calls=(\d+)", server.ask("INFO", "commandstats"))
    return int(found[1]) if found else 0


def wait_for_heartbeats(server, count):
    wanted = heartbeats(server) + count
    wait_until(lambda: heartbeats(server) >= wanted)


def use(cache):
    assert cache.put_many({f"row:{number}": number for number in range(40)}) == []
    assert asyncio.run(AsyncCache(cache).get_or_compute("page", lambda: 1, ttl=60, tags=["tag"])) == 1
    assert (cache.incr("row:1"), cache.remove("row:2"), cache.put("large", bytes(1_100_000))) == (2, True, True)
    assert "dcc_keys" in cache.metrics()
    cache.clear()


@pytest.mark.parametrize("kind", ["single", "default user", "fleet", "cluster", "sentinels"])
def test_the_documented_rules_cause_no_denial(stack, start_server, connect, kind):
    user, sentinels = "default" if kind == "default user" else "app", []
    if kind == "cluster":
        nodes = stack.enter_context(topologies.Cluster()).nodes
        url = f"redis://app:secret@{nodes[0].address}"
    elif kind == "sentinels":
        group = stack.enter_context(topologies.Sentinels())
        nodes, sentinels = [group.primary, group.replica], group.sentinels
        url = group.url_with(password="secret", sentinel_password="secret").replace("//", "//app")
        url += "&sentinel_username=watcher"
    else:
        nodes = [start_server() for _ in range(2 if kind == "fleet" else 1)]
        url = [node.url.replace("//", f"//{user}:secret@") for node in nodes]
    for node in nodes:
        # The test's own commands run as the default user.
        own = ("nopass", "+acl") if user == "default" else ()
        node.ask("ACL", "SETUSER", user, "reset", "on", ">secret", "~dcc:*", *RULE, *own)
    for sentinel in sentinels:
        sentinel.ask("ACL", "SETUSER", "watcher", "on", ">secret", *SENTINEL_RULE)
    with connect(url, prefix="dcc:", staleness=0.2) as cache:
        use(cache)
        wait_for_heartbeats(nodes[0], 5)
    assert [denials(node) for node in [*nodes, *sentinels] if denials(node)] == []


def test_a_user_who_may_read_the_configuration_knows_the_size_limit(start_server, connect):
    server = start_server("--proto-max-bulk-len", "1mb", "--user", "app", "on", ">secret", "~*", "+@all")
    cache = connect(server.url.replace("//", "//app:secret@"), compression=None)
    with pytest.raises(ValueTooLargeError, match=r"1,?04\d,?\d{3}"):
        cache.put("large", bytes(1_100_000))


@pytest.mark.parametrize("denied", ["-@dangerous", "-client|tracking", "-@write"])
@pytest.mark.fault
def test_a_denied_command_is_not_sent_with_each_heartbeat(start_server, connect, denied):
    server = start_server("--user", "app", "on", ">secret", "~*", "+@all", denied)
    # A summary is published at a random time, and is one more denied request.
    cache = connect(server.url.replace("//", "//app:secret@"), staleness=0.1, report_interval=None)
    began = time.monotonic()
    asyncio.run(AsyncCache(cache).get("row"))
    wait_until(lambda: denied != "-@write" or "hsetnx" in denials(server))
    wait_for_heartbeats(server, 5)
    before = sum(denials(server).values())
    assert before > 0
    for number in range(10):
        asyncio.run(AsyncCache(cache).get(f"row:{number}"))
    wait_for_heartbeats(server, 30)
    # The shortest pause is a second, and it doubles.
    assert sum(denials(server).values()) - before <= time.monotonic() - began + 1, denials(server)


@pytest.mark.fault
def test_a_needed_command_is_tried_less_often_and_works_when_it_is_allowed_again(start_server, connect):
    server = start_server("--user", "app", "on", ">secret", "~*", "+@all")
    cache = connect(server.url.replace("//", "//app:secret@"), staleness=0.1)
    began = time.monotonic()
    server.ask("ACL", "SETUSER", "app", "-time")
    wait_until(lambda: denials(server).get("time", 0) >= 2)
    assert time.monotonic() - began >= 1
    with pytest.raises(NoLiveNodeError, match="ACL SETUSER"):
        cache.put("row", 1)
    server.ask("ACL", "SETUSER", "app", "+time")
    wait_until(lambda: works(cache))


def works(cache):
    try:
        return cache.put("row", 1)
    except CacheError:
        return False


def test_rejected_credentials_are_fetched_less_and_less_often(start_server, connect, monkeypatch):
    monkeypatch.setattr(credentials, "_PAUSE_SECONDS", 0.05)
    server, calls = start_server("--user", "app", "on", "nopass", "~*", "+@all"), []

    def new_token():
        calls.append(time.monotonic())
        return f"token {len(calls)}"

    cache = connect(server.url.replace("//", "//app@"), credentials=new_token)
    server.ask("ACL", "SETUSER", "app", "off")
    server.ask("CLIENT", "KILL", "USER", "app")
    wait_until(lambda: len(calls) >= 7)
    pauses = [later - earlier for earlier, later in itertools.pairwise(calls[1:7])]
    assert all(pause >= 0.1 * 2**number for number, pause in enumerate(pauses)), pauses
    server.ask("ACL", "SETUSER", "app", "on")
    wait_until(lambda: works(cache))


def test_rotations_that_succeed_cause_no_backoff(start_server, connect, monkeypatch):
    monkeypatch.setattr(credentials, "_PAUSE_SECONDS", 0.02)
    server, password = start_server("--user", "app", "on", ">0", "~*", "+@all"), ["0"]
    # A login waits 4 s for new credentials, which is less than the longest pause.
    cache = connect(server.url.replace("//", "//app@"), credentials=lambda: password[0], near=None, connect_timeout=4)
    for number in range(1, 12):
        password[0] = str(number)
        server.ask("ACL", "SETUSER", "app", "resetpass", f">{number}")
        server.ask("CLIENT", "KILL", "USER", "app")
        assert cache.get("row") == (None, -1)
        assert cache.servers()[0].trouble == ""
