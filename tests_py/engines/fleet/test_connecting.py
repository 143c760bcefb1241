"""Connection errors are raised at once, say what to do, and show no password."""

import json
import re
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest

from distributed_consistent_cache import Cache, CacheError, NoLiveNodeError
from support import servers
from support.connecting import Connect
from support.helpers import wait_until
from support.servers import free_port

# Longer than the hang guard: a call that waits for this timeout fails the run.
NEVER = 600


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """Host and port of a server with the password `sesame`."""
    port = free_port()
    server = servers.Server("--port", str(port), "--requirepass", "sesame")
    yield f"127.0.0.1:{port}"
    server.kill()


@pytest.mark.parametrize("more", [[], ["unix:///nowhere"]], ids=["tcp", "tcp and a socket"])
def test_network_connection_requires_a_trust_setting(more: list[str], address: str, connect: Connect) -> None:
    urls = [f"valkey://:sesame@{address}", *more]
    not_enough: dict[str, Any]
    for not_enough in ({}, {"unsigned": False}, {"serializer": "pickle"}, {"decode": "pickle"}):
        with pytest.raises(ValueError, match=r"pass signing_key=, .* with unsigned=True; nothing was connected"):
            Cache.connect(urls, **not_enough)
    enough: list[dict[str, Any]] = [
        {"signing_key": b"16 secret bytes or more"},
        {"decode": "plain"},
        {"serializer": json},
        {"unsigned": True},
    ]
    for number, reason in enumerate(enough):
        with connect(urls, replicas=1, prefix=f"{len(urls)}-{number}:", **reason) as cache:
            assert f"valkey://{address}" in [server.address for server in cache.servers()]


@pytest.mark.parametrize(
    ("login", "says"),
    [
        (":open-it@", "the user or the password is wrong"),
        ("ali:open-it@", "the user or the password is wrong"),
        ("", "it requires a password: put it in the URL"),
    ],
)
def test_a_wrong_password_is_reported_but_not_shown(
    login: str, says: str, address: str, caplog: pytest.LogCaptureFixture, connect: Connect
) -> None:
    with pytest.raises(NoLiveNodeError, match=says) as raised:
        connect(f"valkey://{login}{address}", unsigned=True, connect_timeout=NEVER)
    assert address in str(raised.value)
    assert "open-it" not in str(raised.value) + caplog.text


@pytest.mark.parametrize(
    ("scheme", "says"),
    [("valkey", "neither Valkey nor Redis: check the host and port"), ("valkeys", "whether it speaks TLS")],
)
def test_a_service_that_is_neither_valkey_nor_redis_is_reported(
    scheme: str, says: str, caplog: pytest.LogCaptureFixture, connect: Connect
) -> None:
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as web:
        threading.Thread(target=web.serve_forever, args=(0.01,), daemon=True).start()
        url = f"{scheme}://:sesame@127.0.0.1:{web.server_port}"
        with pytest.raises(NoLiveNodeError, match=says) as raised:
            connect(url, unsigned=True, connect_timeout=NEVER)
        web.shutdown()
    assert "sesame" not in str(raised.value) + caplog.text


@pytest.mark.parametrize(
    "url",
    [
        "",
        "sesame",
        "http://:sesame@localhost",
        "valkey://",
        "valkey://:sesame",
        "valkey://:sesame@",
        "valkey://:sesame@localhost:port",
        "valkey://:sesame@localhost:65536",
        "valkey://:sesame@localhost/one",
        "valkey://:sesame@localhost?sesame=1",
        "valkey://:sesame/sesame@localhost:port",
        "valkey://:sesame#sesame@localhost#top",
        "unix://sesame",
    ],
)
def test_invalid_url_is_rejected_and_not_shown(url: str) -> None:
    # Keeps the test away from the default port, should one of these URLs become valid.
    url = re.sub(r"localhost(?!:)", f"localhost:{free_port()}", url)
    with pytest.raises(ValueError, match=r"invalid URL.*; nothing was connected") as raised:
        Cache.connect(["unix:///nowhere", url], unsigned=True)
    assert "sesame" not in str(raised.value)


def test_an_invalid_url_is_reported_before_other_errors() -> None:
    with pytest.raises(ValueError, match="invalid URL"):
        Cache.connect(f"localhost:{free_port()}")


def test_urls_may_be_separated_by_whitespace(connect: Connect) -> None:
    one, two = servers.Server(), servers.Server()
    with connect(f"{one.url}  {two.url}") as cache:
        assert {server.address for server in cache.servers()} == {one.url, two.url}


@pytest.mark.parametrize(
    ("arguments", "error", "says"),
    [
        ({"replicas": 0}, ValueError, "replicas is 0, but must be from 1 to 2"),
        ({"replicas": 3}, ValueError, "replicas is 3, but must be from 1 to 2"),
        ({"replicas": 1.5}, TypeError, "replicas must be int, not float"),
        ({"timeout": 0}, ValueError, "timeout is 0, but must be from 0.001 seconds"),
        ({"timeout": float("nan")}, ValueError, "timeout is nan"),
        ({"timeout": "1s"}, TypeError, "timeout must be a number of seconds .*, not str '1s'"),
        ({"connect_timeout": -1}, ValueError, "connect_timeout is -1"),
        ({"remember_removes": 0}, ValueError, "remember_removes is 0"),
        ({"remember_removes": "1s"}, TypeError, "remember_removes must be a number of seconds .*, not str '1s'"),
        ({"prefix": b"shop:"}, TypeError, "prefix must be str, not bytes"),
        ({"unsigned": 1}, TypeError, "unsigned must be bool, not int"),
        ({"urls": []}, ValueError, "urls is empty"),
        ({"urls": None}, TypeError, "urls must be a str or an iterable of str, not NoneType"),
        ({"urls": ["unix:///nowhere", 1]}, TypeError, "urls must be a str or an iterable of str, not int"),
        ({"urls": ["unix:///nowhere"] * 2}, ValueError, "unix:///nowhere, but must be listed only once"),
    ],
    ids=str,
)
def test_a_wrong_argument_is_named_before_anything_is_connected(
    arguments: dict[str, Any], error: type[Exception], says: str
) -> None:
    given: dict[str, Any] = {"urls": ["unix:///nowhere", "unix:///nowhere/else"]} | arguments
    with pytest.raises(error, match=f"{says}.*; nothing was (done|connected)"):
        Cache.connect(**given)


@pytest.mark.parametrize("scheme", ["redis", "valkey"])
def test_a_duplicate_url_is_named_with_its_own_scheme(scheme: str) -> None:
    url = f"{scheme}://127.0.0.1:{servers.free_port()}"

    with pytest.raises(ValueError, match=f"{url}, but must be listed only once"):
        Cache.connect([url, url], unsigned=True)


def test_the_first_client_of_a_fleet_sets_the_ttl_of_tombstones(connect: Connect) -> None:
    urls = [server.url for server in servers.three()]
    with (
        connect(urls, prefix="short:", remember_removes=1.0),
        connect(urls, prefix="short:", remember_removes=3600) as short,
        connect(urls, prefix="long:") as long,
    ):
        began = time.monotonic()
        for cache in (short, long):
            cache.put("key", "old", 1)
            assert cache.remove("key", 3)
        wait_until(lambda: short.put("key", "late", 2))
        assert time.monotonic() - began > 0.9
        assert not long.put("key", "late", 2)


def test_on_a_single_server_each_client_sets_the_ttl_of_its_tombstones(connect: Connect) -> None:
    server = servers.Server()
    for seconds in (3600, 60):
        with connect(server.url, remember_removes=seconds) as cache:
            cache.remove(f"key {seconds}", 3)
        assert seconds - 30 < server.ask("TTL", f"dcc:key {seconds}") <= seconds
    server.kill()


@pytest.mark.slow
def test_socket_client_reads_no_unsigned_pickles_from_a_network_member(address: str, connect: Connect) -> None:
    server, tcp = servers.Server("--requirepass", "sesame"), f"valkey://{address}"
    named = server.url.replace("unix://", "unix://:sesame@")
    with connect(named) as local, connect(named, unsigned=True) as trusting:
        with pytest.raises(CacheError, match="reads unsigned pickles: pass signing_key="):
            local.add_server(tcp)
        trusting.add_server(tcp)
        # Another process may add one: this client learns of it, but does not connect to it.
        wait_until(lambda: len(local.servers()) == 2)
        trusting.sync()
        assert [server.version is None for server in local.servers()] == [False, True]
    server.kill()


def test_one_server_with_two_names_is_reported(connect: Connect) -> None:
    port = free_port()
    server = servers.Server("--port", str(port))
    tcp = f"valkey://127.0.0.1:{port}"
    with connect([server.url, tcp], unsigned=True) as cache:
        wait_until(lambda: any("it is the same server as" in line for line in cache.servers()[1].advice))
    with connect(server.url, unsigned=True, prefix="other:") as cache:
        with pytest.raises(CacheError, match="it is the same server as"):
            cache.add_server(tcp)
        assert len(cache.servers()) == 1
    server.kill()


@pytest.mark.fault
def test_put_many_that_times_out_says_that_the_remaining_items_may_have_been_written() -> None:
    server = servers.Server()
    with Cache.connect(server.url, timeout=3, near=None) as cache:
        # Opens the connection for writes. Without one, it is known that nothing was sent.
        cache.put("a", 0)
        server.stop()
        with pytest.raises(CacheError, match="0 items are written before it, those after it may be"):
            cache.put_many({"a": 1, "b": 2, "c": 3})
        server.resume()
    server.kill()


@pytest.mark.slow
def test_the_nodes_of_a_cache_on_servers_are_its_servers(connect: Connect) -> None:
    first, second = servers.Server(), servers.Server()
    with connect(first.url) as cache:
        cache.put("key", "value", 1)
        assert cache.add_node(second.url) == 1
        cache.sync()
        cache.remove_node(0)
        cache.sync()
        assert [(node.id, node.address) for node in cache.nodes()] == [(1, second.url)]
        assert cache.get("key") == ("value", 1)
    first.kill()
    second.kill()
