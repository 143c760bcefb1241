"""A misconfigured server is reported once in the log, and in `Cache.servers` until it is fixed."""

import logging
import random
from collections.abc import Callable

import pytest

from distributed_consistent_cache import Cache, CacheError, NoLiveNodeError
from support import servers
from support.connecting import Connect
from support.helpers import wait_until
from support.manual import block

ABSENT_PRIMARY_PORT = str(servers.free_port())

RULE = block("servers", "text").partition("~shop:* ")[2].strip()
RIGHTS = ["~shop:*", *RULE.split()]

Start = Callable[..., servers.Server]


def logged(caplog: pytest.LogCaptureFixture, server: servers.Server) -> list[str]:
    return [record.getMessage() for record in caplog.records if server.socket in record.getMessage()]


def test_healthy_server_reports_its_memory_and_gets_no_advice(start_server: Start, connect: Connect) -> None:
    server = start_server("--maxmemory", "200mb", "--maxmemory-policy", "allkeys-lfu")
    with connect(server.url) as cache:
        (status,) = cache.servers()
        assert (status.address, status.state, status.trouble, status.missed) == (server.url, "live", "", 0)
        assert (status.bytes_max, status.policy, status.advice) == (200 << 20, "allkeys-lfu", [])
        assert 100_000 < (status.bytes_used or 0) < 200 << 20
        assert (status.version or "").split()[0] in {"valkey", "redis"}


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        (("--maxmemory", "0"), "it has no memory limit: set maxmemory, and maxmemory-policy to allkeys-lru"),
        (
            ("--maxmemory-policy", "noeviction"),
            "it will refuse writes when it is full: set maxmemory-policy to allkeys-lru",
        ),
    ],
)
def test_advice_is_logged_once(
    options: tuple[str, ...], advice: str, start_server: Start, caplog: pytest.LogCaptureFixture, connect: Connect
) -> None:
    server = start_server(*options)
    with (
        connect(server.url) as cache,
        connect(server.url, prefix="another:") as another,
    ):
        assert [of.advice for of in cache.servers() + another.servers()] == [[advice]] * 2
        wait_until(lambda: logged(caplog, server) != [])
        # Each client has one connection for reads and one for writes.
        wait_until(lambda: server.ask("CLIENT", "LIST").count(b"name=dccache ") == 4)
        cache.sync()
        another.sync()
        assert logged(caplog, server) == [f"{server.url}: {advice}"]
        assert caplog.records[0].levelno == logging.WARNING


@pytest.mark.parametrize(
    ("without", "count"),
    # A single server does without INFO, and needs GETRANGE only for some calls:
    # see engines/single/test_restricted_servers.py.
    [("-info", 2), ("-getrange", 2), ("-time", 2), ("-script|load", 2), ("-time", 1), ("-script|load", 1)],
)
def test_error_for_a_missing_permission_names_the_documented_acl_rule(
    without: str, count: int, start_server: Start
) -> None:
    started = [start_server("--user", "app", "on", ">sesame", *RIGHTS, without) for _ in range(count)]
    urls = [server.url.replace("unix://", "unix://app:sesame@") for server in started]
    with pytest.raises(NoLiveNodeError, match="ACL SETUSER") as raised:
        Cache.connect(urls, prefix="shop:", connect_timeout=20)
    assert f"give it the rule {RULE} (ACL SETUSER)" in str(raised.value)
    assert "sesame" not in str(raised.value)


def test_error_names_the_acl_rule_that_a_denied_prefix_needs(start_server: Start) -> None:
    server = start_server("--user", "app", "on", ">sesame", *RIGHTS)
    with pytest.raises(NoLiveNodeError, match=r"the rule ~other:\*"):
        Cache.connect(server.url.replace("unix://", "unix://app:sesame@"), prefix="other:", connect_timeout=20)


def test_a_missing_write_permission_is_reported_on_an_open_cache(
    start_server: Start, caplog: pytest.LogCaptureFixture, connect: Connect
) -> None:
    server = start_server("--user", "app", "on", ">sesame", *RIGHTS)
    with connect(server.url.replace("unix://", "unix://app:sesame@"), prefix="shop:") as cache:
        assert cache.put("key", 1, 1)
        server.ask("ACL", "SETUSER", "app", "-set")
        with pytest.raises(CacheError, match="ACL SETUSER"):
            cache.put("key", 2, 2)
        wait_until(lambda: any("the rule +" in advice for advice in cache.servers()[0].advice))
        wait_until(lambda: any("the rule +" in line for line in logged(caplog, server)))


def test_the_cache_works_without_permission_to_read_memory_info(start_server: Start, connect: Connect) -> None:
    server = start_server("--user", "app", "on", ">sesame", *RIGHTS, "-info", "+info|server")
    with connect(server.url.replace("unix://", "unix://app:sesame@"), prefix="shop:") as cache:
        assert cache.put("key", 1, 1)
        (status,) = cache.servers()
        assert (status.state, status.bytes_used, status.bytes_max, status.policy) == ("live", None, None, None)
        assert status.advice == []


@pytest.mark.fault
@pytest.mark.parametrize(
    ("options", "advice"),
    [
        (("--replicaof", "127.0.0.1", ABSENT_PRIMARY_PORT), "name the primary"),
        (("--cluster-enabled", "yes"), "cluster-enabled no"),
    ],
)
def test_replica_or_cluster_node_is_unusable_as_a_fleet_member(
    options: tuple[str, ...], advice: str, start_server: Start, connect: Connect
) -> None:
    server, good = start_server(*options), start_server()
    with pytest.raises(NoLiveNodeError, match=advice):
        Cache.connect(server.url, connect_timeout=3, unsigned=True)
    with connect([server.url, good.url]) as cache:
        of_no_use = next(status for status in cache.servers() if status.address == server.url)
        assert of_no_use.state == "down"
        assert any(advice in one for one in of_no_use.advice)


def test_a_server_that_becomes_a_replica_is_down_until_it_is_a_primary_again(
    start_server: Start, connect: Connect
) -> None:
    server = start_server()
    with connect(server.url) as cache:
        server.ask("REPLICAOF", "127.0.0.1", ABSENT_PRIMARY_PORT)
        wait_until(lambda: any("name the primary" in advice for advice in cache.servers()[0].advice))
        # A refused write gives the advice at once. The state follows with the next heartbeat.
        wait_until(lambda: cache.servers()[0].state == "down")
        server.ask("REPLICAOF", "NO", "ONE")
        wait_until(lambda: cache.servers()[0].state == "live")
        assert cache.put("key", 1, 1)
        assert cache.servers()[0].advice == []


def test_clear_frees_memory_on_a_server_above_maxmemory(start_server: Start, connect: Connect) -> None:
    server = start_server("--maxmemory-policy", "noeviction")
    with connect(server.url) as cache:
        assert cache.put_many((f"key {number}", random.randbytes(100_000)) for number in range(100)) == []
        server.ask("CONFIG", "SET", "maxmemory", "8mb")
        cache.clear()
        assert (cache.get("key 1"), cache.servers()[0].state) == ((None, -1), "live")
        wait_until(lambda: server.ask("EXISTS", *(f"dcc:key {number}" for number in range(100))) == 0)
        assert cache.put("key 1", "new")


def test_asking_for_more_replicas_than_the_fleet_has_is_logged(
    start_server: Start, caplog: pytest.LogCaptureFixture, connect: Connect
) -> None:
    urls = [start_server().url, start_server().url]
    connect(urls, replicas=1).close()
    assert "keeps its replicas" not in caplog.text
    with connect(urls, replicas=2):
        wait_until(lambda: "keeps its replicas=1 (asked for: 2)" in caplog.text)


def test_a_failed_write_names_a_wrong_password(start_server: Start) -> None:
    url = start_server("--requirepass", "sesame").url.replace("unix://", "unix://:open-it@")
    with Cache.connect(url, connect_timeout=None) as cache:
        wait_until(lambda: "password" in cache.servers()[0].trouble)
        with pytest.raises(
            NoLiveNodeError,
            match=r"the user or the password is wrong.*; nothing was written yet, .* retried in the background$",
        ) as raised:
            cache.set("key", "value")
        assert "open-it" not in str(raised.value)
