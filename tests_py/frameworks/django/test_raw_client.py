"""The Django backend gives a redis-py client for its servers, and lets them match key patterns."""

import contextlib
import sys
import uuid

import django
import pytest
import redis
from django.conf import settings
from django.core.cache import caches
from django_redis import get_redis_connection

from distributed_consistent_cache.contrib.django import Cache, _raw_client
from support import servers, tls, topologies
from support.connecting import TIMEOUT_SECONDS
from support.helpers import wait_until

PASSWORD = "p@ss w/rd?x=1&%+"
LOCATIONS = {
    "process": lambda: uuid.uuid4().hex,
    "single": lambda: servers.three()[0].url,
    "sentinel": lambda: topologies.shared_sentinels().url,
    "cluster": lambda: topologies.shared_cluster().url,
    "cluster by all nodes": lambda: [node.url for node in topologies.shared_cluster().primaries],
    "fleet": lambda: [server.url for server in servers.three()],
}


@pytest.fixture
def backend():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()

    def make(location, **options):
        cache = Cache(location, {"OPTIONS": {"prefix": prefix, "timeout": TIMEOUT_SECONDS, **options}})
        stack.enter_context(cache.cache)
        caches["raw"] = cache
        return cache

    prefix = f"[{uuid.uuid4().hex}]:"
    _raw_client._log_once.cache_clear()
    with contextlib.ExitStack() as stack:
        yield make

    # A test that is left out has made no backend.
    with contextlib.suppress(AttributeError):
        del caches["raw"]


@pytest.fixture(scope="module")
def pem(tmp_path_factory):
    folder = tmp_path_factory.mktemp("certificates")
    tls.certificates(folder)
    return folder


def tls_options(pem, port):
    files = {"cert": "cache.pem", "key": "cache.key", "ca-cert": "ca.pem"}
    return {"tls-port": str(port)} | {f"tls-{kind}-file": str(pem / name) for kind, name in files.items()}


def tls_query(pem):
    return f"cacert={pem}/ca.pem&cert={pem}/me.pem&key={pem}/me.key"


def start_tls(start_server, pem, *options):
    port = servers.free_port()
    words = [word for name, value in tls_options(pem, port).items() for word in (f"--{name}", value)]
    return start_server("--bind", "127.0.0.1", *words, *options), port


@pytest.mark.parametrize("kind", ["single", "sentinel", "cluster", "cluster by all nodes"])
def test_client_reaches_the_database_of_the_cache_and_its_keys_are_separate(backend, kind):
    cache = backend(LOCATIONS[kind]())
    client = get_redis_connection("raw")
    name = uuid.uuid4().hex
    counters = [f"{name}:{number}" for number in range(10)]

    assert cache.set(name, 1)
    assert len(list(client.scan_iter(f"*:1:{name}"))) == 1
    assert [client.incr(counter) for counter in counters] == [1] * 10
    assert cache.keys("*") == [name]
    cache.clear()
    assert client.delete(*counters) == 10
    assert backend(LOCATIONS[kind]()).client.get_client(write=False) is client


@pytest.mark.parametrize(
    "login",
    [
        {"USERNAME": "app", "PASSWORD": PASSWORD},
        {"USERNAME": "app", "PASSWORD": f"{PASSWORD}\n"},
        {"credentials": lambda: ("app", PASSWORD)},
    ],
)
def test_client_has_the_login_certificates_and_pool_options(backend, start_server, pem, login):
    server, port = start_tls(start_server, pem)
    server.ask("ACL", "SETUSER", "app", "on", f">{PASSWORD}", "~*", "+@all")
    backend(
        f"rediss://localhost:{port}/3?{tls_query(pem)}&client_name=shop",
        CONNECTION_POOL_CLASS="redis.BlockingConnectionPool",
        CONNECTION_POOL_KWARGS={"decode_responses": True, "max_connections": 2, "timeout": 7},
        **login,
    )

    client = get_redis_connection("raw")
    info = client.client_info()
    assert (info["user"], info["db"], info["name"], client.echo("text")) == ("app", 3, "shop", "text")
    assert (client.connection_pool.max_connections, client.connection_pool.timeout) == (2, 7)


def test_each_connection_gets_the_current_credentials(backend, start_server):
    server = start_server()
    passwords = []
    backend(server.url, USERNAME="app", credentials=lambda: passwords[-1] if passwords else "", connect_timeout=None)

    for password in ("first", "second"):
        server.ask("ACL", "SETUSER", "app", "on", "resetpass", f">{password}", "~*", "+@all")
        passwords.append(password)
        client = get_redis_connection("raw")
        client.connection_pool.disconnect()
        assert client.acl_whoami() == "app"


@pytest.mark.skipif(sys.platform == "win32", reason="needs fork")
def test_forked_child_that_uses_only_the_client_gets_the_current_credentials(start_server, run_program):
    server = start_server()
    server.ask("ACL", "SETUSER", "app", "on", ">first", "~*", "+@all")
    run_program(f"""
        import os
        from django.conf import settings
        settings.configure(SECRET_KEY="of tests")
        from distributed_consistent_cache.contrib.django import Cache

        password = "first"
        options = {{"credentials": lambda: ("app", password), "timeout": {TIMEOUT_SECONDS}}}
        client = Cache({server.url!r}, {{"OPTIONS": options}}).client.get_client()
        client.execute_command("ACL", "SETUSER", "app", "resetpass", ">second")

        if os.fork() == 0:
            password = "second"
            os._exit(client.incr("jobs", 7))
        assert os.waitstatus_to_exitcode(os.wait()[1]) == 7
    """)


FLUSHES = {
    "flushall": lambda client: client.flushall(),
    "flushdb": lambda client: client.flushdb(asynchronous=True),
    "command": lambda client: client.execute_command("flushdb"),
    "pipeline": lambda client: client.pipeline().flushall().execute()[0],
}


@pytest.mark.parametrize("flush", FLUSHES)
def test_next_read_of_every_backend_sees_a_flush(backend, start_server, flush):
    url = start_server().url
    backends = [backend(url, prefix="sessions:", track_transactions=True), backend(url)]

    for number in range(20):
        for cache in backends:
            assert cache.get("user") is None
            cache.set("user", number)
            assert [cache.get("user"), cache.get("user")] == [number, number]
        assert FLUSHES[flush](get_redis_connection("raw")) is True


@pytest.mark.slow
@pytest.mark.parametrize("topology", [topologies.Cluster, topologies.Sentinels])
def test_next_read_sees_a_flush_in_each_topology(backend, topology):
    keys = [f"user:{number}" for number in range(10)]

    with topology() as deployment, backend(deployment.url).cache:
        cache = caches["raw"]
        for number in range(20):
            assert cache.get_many(keys) == {}
            cache.set_many(dict.fromkeys(keys, number))
            assert cache.get_many(keys) == cache.get_many(keys) == dict.fromkeys(keys, number)
            assert get_redis_connection("raw").flushall()


def test_tls_client_is_refused_if_redis_py_has_no_hook_for_checking_certificates(
    backend, start_server, pem, monkeypatch
):
    _, port = start_tls(start_server, pem)
    backend(f"rediss://localhost:{port}?{tls_query(pem)}")
    for cls in redis.SSLConnection.__mro__:
        if "_connect" in vars(cls):
            monkeypatch.delattr(cls, "_connect")

    with pytest.raises(RuntimeError, match=r"Connection\._connect, so the raw client cannot check certificates"):
        get_redis_connection("raw")


@pytest.mark.parametrize(("host", "ca"), [("127.0.0.1", "ca.pem"), ("localhost", "me.pem")])
def test_client_refuses_a_certificate_that_the_cache_refuses(backend, start_server, pem, monkeypatch, host, ca):
    _, port = start_tls(start_server, pem)
    # `cacert` replaces the system's CAs.
    monkeypatch.setenv("SSL_CERT_FILE", str(pem / "ca.pem"))
    backend(f"rediss://{host}:{port}?{tls_query(pem).replace('ca.pem', ca)}")

    with pytest.raises(redis.ConnectionError, match="CERTIFICATE_VERIFY_FAILED"):
        get_redis_connection("raw").ping()


def test_client_accepts_a_certificate_for_the_urls_host_if_a_sentinel_names_the_primary_by_ip(
    backend, start_server, pem
):
    server, port = start_tls(start_server, pem)
    sentinel_port = servers.free_port()
    lines = [f"{name} {value}" for name, value in tls_options(pem, sentinel_port).items()]
    lines += ["tls-replication yes", f"sentinel monitor shop 127.0.0.1 {port} 1"]

    with contextlib.closing(topologies.Node(*lines, is_sentinel=True)):
        backend(f"rediss+sentinel://localhost:{sentinel_port}/shop?{tls_query(pem)}")
        assert get_redis_connection("raw").incr("calls") == 1
    assert server.ask("GET", "calls") == b"1"


@pytest.mark.slow
def test_cluster_client_uses_tls(backend, start_server, pem):
    cluster = f"--cluster-enabled yes --tls-cluster yes --cluster-port {servers.free_port()}"
    server, port = start_tls(start_server, pem, *cluster.split(), "--cluster-announce-ip", "127.0.0.1")
    server.ask("CLUSTER", "ADDSLOTS", *range(16384))
    wait_until(lambda: b"cluster_state:ok" in server.ask("CLUSTER", "INFO"))

    backend(f"rediss://localhost:{port}?{tls_query(pem)}")
    client = get_redis_connection("raw")
    assert (type(client), client.incr("calls")) == (redis.RedisCluster, 1)


@pytest.mark.parametrize(("kind", "reason"), [("fleet", "fleet"), ("process", "no server"), ("single", "pip install")])
def test_get_redis_connection_raises_and_logs_once_without_redis_py_or_a_suitable_server(
    backend, caplog, monkeypatch, kind, reason
):
    backend(LOCATIONS[kind]())
    monkeypatch.setitem(sys.modules, "redis", None)

    for _ in range(2):
        with pytest.raises(NotImplementedError, match=reason):
            get_redis_connection("raw")
    assert sum("get_redis_connection" in message for message in caplog.messages) == 1


def test_iter_keys_yields_before_the_scan_ends(backend, start_server):
    server = start_server()
    cache = backend(server.url)
    cache.set_many({f"row:{number}": 1 for number in range(5000)})

    assert next(cache.iter_keys("row:*")).startswith("row:")
    assert b"cmdstat_scan:calls=1," in server.ask("INFO", "commandstats")


@pytest.mark.parametrize("kind", ["process", "single", "cluster", "fleet"])
@pytest.mark.parametrize("key_prefix", ["", "~a*"])
def test_patterns_match_characters_rather_than_bytes_and_skip_deleted_keys(backend, kind, key_prefix):
    cache = backend(LOCATIONS[kind]())
    cache.key_prefix = key_prefix
    cache.set_many(dict.fromkeys(["aé", "ab", "abc", "a*", "a\\", "a]", "ax"], 1))
    cache.delete("ax")

    expected = {"a[é]": "aé", "a?": "a* a\\ a] ab aé", "a\\*": "a*", "a\\": "a\\", "*]": "a]", "a[^é]c": "abc"}
    assert {pattern: " ".join(sorted(cache.keys(pattern))) for pattern in expected} == expected
    assert (cache.delete_pattern("a?"), cache.keys("*")) == (5, ["abc"])


def test_server_neither_reads_nor_sends_the_keys_that_do_not_match(backend, start_server):
    cache = backend(start_server().url, near=None)
    cache.set_many(dict.fromkeys(["team:labels", *(f"page:{number}" for number in range(3000))], 1))
    client = get_redis_connection("raw")

    client.config_resetstat()
    assert (cache.keys("*labels*"), cache.delete_pattern("*labels*")) == (["team:labels"], 1)
    assert client.info("stats")["total_net_output_bytes"] < 100_000
    assert len(cache.keys("page:?")) == 10
    assert client.info("stats")["total_commands_processed"] < 1000
