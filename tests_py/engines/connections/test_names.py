"""Host names: how they are resolved, and which of them a certificate may have."""

import asyncio
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from distributed_consistent_cache import AsyncCache, CacheError, NoLiveNodeError
from support import outside, servers
from support.helpers import wait_until
from support.tls import CA, self_signed
from support.topologies import HOST, Cluster, Node, poll

pytestmark = [
    pytest.mark.skipif(shutil.which("openssl") is None, reason=f"{outside.LEFT_OUT} openssl is not installed"),
]

# For each line of its input, it stores that line as a key.
CLIENT = """
import sys, time
from distributed_consistent_cache import Cache, CacheError
with Cache.connect(sys.argv[1], unsigned=True, timeout=20, connect_timeout=60) as cache:
    for line in sys.stdin:
        for _ in range(600):
            try:
                cache.put(line.strip(), 1)
                break
            except CacheError:
                time.sleep(0.1)
        print(flush=True)
"""


SLOW_CLIENT = """
import asyncio, sys
from distributed_consistent_cache import AsyncCache, Cache
from support.helpers import wait_until
with Cache.connect(sys.argv[1], unsigned=True, timeout=0.75, connect_timeout=30) as cache:
    assert cache.set("price", 1) and cache.incr("visits") == 1
    assert asyncio.run(AsyncCache(cache).get_value("price")) == 1
    wait_until(lambda: cache.stats().near.hears_all)
"""


@pytest.fixture
def environment(tmp_path):
    """For a process in which the file `hosts` has the addresses of `cache.test`."""
    if sys.platform != "linux":
        pytest.skip("it needs LD_PRELOAD and several loopback addresses")
    if shutil.which("cc") is None:
        pytest.skip(f"{outside.LEFT_OUT} there is no C compiler")

    resolver = tmp_path / "resolver.so"
    source = Path(__file__).with_name("resolver.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", resolver, source, "-ldl"], check=True)
    return os.environ | {"LD_PRELOAD": str(resolver), "DCC_TEST_HOSTS": str(tmp_path / "hosts")}


@pytest.mark.fault
def test_every_kind_of_connection_opens_although_lookups_outlast_an_attempt(start_server, tmp_path, environment):
    port = servers.free_port()
    server = start_server("--port", str(port), "--bind", HOST)
    (tmp_path / "hosts").write_text(HOST)

    command = [sys.executable, "-c", SLOW_CLIENT, f"redis://cache.test:{port}"]
    slow = environment | {"DCC_TEST_LOOKUP_MS": "3500"}
    subprocess.run(command, env=slow, cwd=Path(__file__).parents[2], check=True)
    assert server.ask("EXISTS", "dcc:price") == 1


def test_every_address_of_a_name_is_tried_and_the_name_is_resolved_again(stack, start_server, tmp_path, environment):
    hosts = tmp_path / "hosts"
    port = servers.free_port()
    refusing, silent, of_replica, of_first, of_second = (f"127.0.0.{number}" for number in range(2, 7))
    stack.enter_context(socket.create_server((silent, port)))
    start_server("--port", str(port), "--bind", of_replica, "--replicaof", of_first, str(port))
    first, second = (start_server("--port", str(port), "--bind", address) for address in (of_first, of_second))
    hosts.write_text(f"{refusing} {silent} {of_replica} {of_first}")
    command = [sys.executable, "-c", CLIENT, f"redis://cache.test:{port}"]
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:

        def put(key):
            print(key, file=client.stdin, flush=True)
            assert client.stdout.readline()

        put("before")
        assert first.ask("EXISTS", "dcc:before") == 1
        hosts.write_text(of_second)
        first.kill()
        put("after")
        assert second.ask("EXISTS", "dcc:after") == 1


def certificate(folder, name, alternative_name):
    return self_signed(folder, name, f"-subj /CN={name} -addext subjectAltName={alternative_name} {CA}")


def start_tls(node, certificate):
    node.tls_port = servers.free_port()
    files = ("tls-cert-file", str(certificate), "tls-key-file", str(certificate.with_suffix(".key")))
    node.ask("CONFIG", "SET", *files, "tls-auth-clients", "no", "tls-port", node.tls_port)


def test_a_cluster_node_may_have_the_certificate_of_any_listed_name(stack, connect, tmp_path):
    cluster = stack.enter_context(Cluster(ports=[None] * 2, node_timeout_ms=2000))
    certificates = [certificate(tmp_path, "one", f"IP:{HOST}"), certificate(tmp_path, "two", "DNS:localhost")]
    trusted = tmp_path / "trusted.pem"
    trusted.write_text("".join(path.read_text() for path in certificates))
    for node, path in zip(cluster.nodes, certificates, strict=True):
        start_tls(node, path)
        # Redis 7.0 announces only one port.
        node.ask("CONFIG", "SET", "cluster-announce-port", node.tls_port, "cluster-announce-tls-port", node.tls_port)
    ports = {node.tls_port for node in cluster.nodes}
    poll(lambda: all({of[2][1] for of in node.ask("CLUSTER", "SLOTS")} == ports for node in cluster.nodes), "the ports")
    cluster.node_timeout_ms = 600_000
    cluster._settle()
    hosts = zip((HOST, "localhost"), cluster.nodes, strict=True)
    urls = [f"rediss://{host}:{node.tls_port}?cacert={trusted}" for host, node in hosts]
    rows = {f"row:{number}": number for number in range(40)}
    for listed in (urls, urls[::-1]):
        assert connect(listed).put_many(rows) == []
    with pytest.raises(CacheError):
        connect(urls[0], prefix="unlisted:").put_many(rows)


def test_a_primary_may_have_the_certificate_of_any_sentinel(stack, connect, tmp_path):
    primary, trusted = Node('save ""'), certificate(tmp_path, "primary", "DNS:localhost")
    stack.callback(primary.close)
    start_tls(primary, trusted)
    lines = (f"sentinel monitor main {HOST} {primary.tls_port} 1", "sentinel down-after-milliseconds main 3600000")
    sentinels = [Node(*lines, is_sentinel=True) for _ in range(2)]
    for sentinel in sentinels:
        stack.callback(sentinel.close)
    hosts = f"{sentinels[0].address},localhost:{sentinels[1].port}"
    assert connect(f"rediss+sentinel://{hosts}/main?cacert={trusted}&sentinel_ssl=false").put("row", 1)


def test_members_of_a_fleet_do_not_share_their_names(stack, connect, tmp_path):
    nodes, trusted = [Node('save ""') for _ in range(2)], certificate(tmp_path, "both", "DNS:localhost")
    for node in nodes:
        stack.callback(node.close)
        start_tls(node, trusted)
    hosts = zip(("localhost", HOST), nodes, strict=True)
    cache = connect([f"rediss://{host}:{node.tls_port}?cacert={trusted}" for host, node in hosts])
    assert ["for another host" in server.trouble for server in cache.servers() if HOST in server.address] == [True]


def test_system_cas_are_loaded_once_and_again_for_an_unknown_issuer(stack, connect, tmp_path, monkeypatch):
    nodes, system = [Node('save ""') for _ in range(2)], tmp_path / "system.pem"
    old, new = (certificate(tmp_path, name, f"IP:{HOST}") for name in ("old", "new"))
    for node, path in zip(nodes, (old, new), strict=True):
        stack.callback(node.close)
        start_tls(node, path)
    old_url, new_url = (f"rediss://{HOST}:{node.tls_port}" for node in nodes)
    monkeypatch.setenv("SSL_CERT_FILE", str(system))
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    system.write_text(old.read_text())
    with connect(old_url) as cache:
        system.unlink()
        assert asyncio.run(AsyncCache(cache).put("row", 1))
    system.write_text(new.read_text())

    def connects():
        try:
            return connect(new_url).put("row", 1)
        except NoLiveNodeError:
            return False

    wait_until(connects)
    with pytest.raises(NoLiveNodeError, match="not signed by a trusted CA"):
        connect(old_url)
