"""URLs work as providers and other clients write them, and one parser serves the API, the command and the backends."""

import asyncio
import os
import subprocess
import sys
import time

import pytest

from distributed_consistent_cache import AsyncCache, Cache, NoLiveNodeError
from distributed_consistent_cache._backends.shared import Shared, wants_key
from support import outside
from support.connecting import TIMEOUT_SECONDS
from support.servers import free_port

pytestmark = outside.needs("server")

PASSWORD = "a/b?c#d@e,f;g h:"


@pytest.fixture
def start(start_server):
    def run(*options):
        port = free_port()
        return start_server("--port", str(port), *options), f"127.0.0.1:{port}"

    return run


@pytest.mark.parametrize(
    ("url", "database"),
    [
        ("redis://{host}/", 0),
        ("redis://{host}/1", 1),
        (" REDIS://{host}?db=2\n", 2),
        ("unix://{socket}?db=3", 3),
        ("redis+socket://{socket}?virtual_host=4", 4),
        ("redis://{host}/5?health_check_interval=30&max_connections=8&retry_on_timeout=true", 5),
    ],
)
def test_threads_and_tasks_use_the_database_in_the_url(url, database, start, connect):
    server, host = start()
    with connect(url.format(host=host, socket=server.socket), unsigned=True, near=None) as cache:
        cache.put("thread", 1)
        asyncio.run(AsyncCache(cache).put("task", 2))
        assert (cache.get("thread")[0], cache.get("task")[0]) == (1, 2)
    used = [line.split(b":")[0] for line in server.ask("INFO", "keyspace").split() if line.startswith(b"db")]
    assert used == [b"db%d" % database]


def test_a_database_out_of_range_is_reported_at_once(start, connect):
    _, host = start()
    with pytest.raises(NoLiveNodeError, match=r"refuses the database number.*out of range"):
        connect(f"redis://{host}/99", unsigned=True, connect_timeout=600)


@pytest.mark.parametrize(
    "url",
    [
        "redis://app:{password}@{host}/1",
        "redis://app@{host}?password=a/b?c%23d@e,f;g+h:",
        "redis://{host}?username=app&password=a%2Fb%3Fc%23d%40e%2Cf%3Bg%20h%3A",
    ],
)
def test_a_password_may_contain_punctuation(url, start, connect):
    server, host = start()
    server.ask("ACL", "SETUSER", "app", "on", f">{PASSWORD}", "~*", "+@all")
    server.ask("ACL", "SETUSER", "default", "off")
    url = url.format(password=PASSWORD, host=host)
    with connect(url, unsigned=True) as cache:
        assert cache.put("key", 1)
    with Shared(url, {"unsigned": True, "timeout": TIMEOUT_SECONDS, "connect_timeout": 20}).cache() as cache:
        assert cache.get("key")[0] == 1


@pytest.mark.parametrize("form", ["{},{}", "{}, {},", "{};{}", " {}\n{}\n"])
def test_the_api_the_backends_and_the_command_split_a_list_alike(form, start, connect):
    urls = [f"valkey://{start()[1]}" for _ in range(2)]
    text = form.format(*urls)
    for given in (text, [text]):
        with connect(given, unsigned=True) as cache:
            assert {server.address for server in cache.servers()} == set(urls)
    with Shared(text, {"unsigned": True}).cache() as cache:
        assert {server.address for server in cache.servers()} == set(urls)
    command = [sys.executable, "-m", "distributed_consistent_cache", "fleet", "status", "--json"]
    done = subprocess.run(
        command, env={**os.environ, "DCCACHE_SERVERS": text}, capture_output=True, text=True, check=False
    )
    assert all(url in done.stdout for url in urls), done.stderr


def test_backends_sign_values_unless_all_servers_are_sockets():
    assert not wants_key("unix:///a.sock, redis+socket:///b.sock", {})
    assert not wants_key("local:shop", {})
    assert wants_key(["unix:///a.sock", "redis://127.0.0.1:1"], {})


@pytest.mark.fault
@pytest.mark.parametrize(("query", "arguments"), [("1.5", {}), ("600", {"timeout": 1.5})])
def test_socket_timeout_applies_unless_timeout_is_given(query, arguments, start):
    server, host = start()
    with Cache.connect(f"redis://{host}?socket_timeout={query}", unsigned=True, near=None, **arguments) as cache:
        cache.put("key", 1)
        server.stop()
        began = time.monotonic()
        assert cache.get("key")[0] is None
        # A heartbeat that was already waiting may end the call a little early.
        assert 0.5 < time.monotonic() - began < 60


@pytest.mark.timing
def test_socket_connect_timeout_applies_unless_connect_timeout_is_given():
    url = f"redis://127.0.0.1:{free_port()}?socket_connect_timeout="
    for query, arguments in [("0.2", {}), ("600", {"connect_timeout": 0.2})]:
        began = time.monotonic()
        with pytest.raises(NoLiveNodeError, match="connection refused"):
            Cache.connect(url + query, unsigned=True, **arguments)
        assert 0.2 <= time.monotonic() - began < 4.5
