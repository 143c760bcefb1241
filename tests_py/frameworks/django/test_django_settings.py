"""The Django backend understands the settings of other Redis backends, or `manage.py check` reports them."""

import json
import pickle
import subprocess
import sys
import uuid

import django
import pytest
from django.conf import settings
from django.core.cache.backends.redis import RedisSerializer
from django.core.exceptions import ImproperlyConfigured

from distributed_consistent_cache.contrib.django import Cache
from distributed_consistent_cache.contrib.django._redis_options import Translation
from support import outside, servers, topologies
from support.connecting import TIMEOUT_SECONDS

PASSWORD = "p@ss w/rd?x=1&%+"


@pytest.fixture(scope="module", autouse=True)
def _settings():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


@pytest.fixture(scope="module")
def server():
    """A server on which only the user `app` can log in over TCP."""
    port = servers.free_port()
    server = servers.Server("--port", str(port), "--bind", "127.0.0.1")
    server.ask("ACL", "SETUSER", "app", "on", f">{PASSWORD}", "~*", "+@all")
    server.ask("ACL", "SETUSER", "default", "resetkeys")
    server.address = f"redis://127.0.0.1:{port}"
    yield server
    server.kill()


def works(location, options):
    cache = Cache(location, {"OPTIONS": {"prefix": f"{uuid.uuid4().hex}:", **options}})
    with cache.cache:
        with cache.lock("lock"):
            assert (cache.set("a", 1), cache.incr("a"), cache.set("b", ["c"])) == (True, 2, True)
        assert (cache.get_many("ab"), cache.failures) == ({"a": 2, "b": ["c"]}, {})
        assert cache.cache.stats().puts > 0
        return [server.address for server in cache.cache.servers()]


class Serializer(RedisSerializer):
    """A site's serializer for Django's Redis backend. It leaves integers as they are."""


@outside.needs("server")
@outside.needs("django_redis")
@pytest.mark.parametrize(
    "options",
    [
        {
            "CLIENT_CLASS": "django_redis.client.DefaultClient",
            "PARSER_CLASS": "redis.connection._HiredisParser",
            "IGNORE_EXCEPTIONS": True,
            "SOCKET_CONNECT_TIMEOUT": 5,
            "PICKLE_VERSION": -1,
            "CONNECTION_POOL_CLASS": "redis.BlockingConnectionPool",
            "CONNECTION_POOL_KWARGS": {"max_connections": 50, "timeout": None, "ssl_cert_reqs": None},
            "COMPRESSOR": "django_redis.compressors.zlib.ZlibCompressor",
        },
        {"SERIALIZER": "django_redis.serializers.json.JSONSerializer"},
        {"SERIALIZER": "django_redis.serializers.pickle.PickleSerializer"},
        {"pool_class": "redis.BlockingConnectionPool", "retry_on_timeout": True, "serializer": Serializer},
        {"serializer": f"{__name__}.Serializer"},
        {"serializer": Serializer()},
        {"serializer": json},
        {"NEAR": None, "Staleness": 1, "MAX_ENTRIES": 10},
    ],
)
def test_usual_options_work_without_a_warning(server, options, caplog):
    login = {"USERNAME": "app", "password": PASSWORD, "SOCKET_TIMEOUT": 20, "db": "3"}
    assert works(server.address, login | options)[0].endswith("/3")
    assert not [message for message in caplog.messages if "CACHES" in message]


@outside.needs("server")
def test_read_replicas_of_django_redis_are_not_a_fleet():
    urls = [server.url for server in servers.three()]
    assert works(urls, {"CLIENT_CLASS": "django_redis.client.DefaultClient", "timeout": TIMEOUT_SECONDS}) == urls[:1]


@outside.needs("server")
@pytest.mark.slow
def test_the_sentinel_settings_of_django_redis_work():
    group = topologies.shared_sentinels()
    options = {
        "CLIENT_CLASS": "django_redis.client.SentinelClient",
        "CONNECTION_FACTORY": "django_redis.pool.SentinelConnectionFactory",
        "SENTINELS": [sentinel.address.split(":") for sentinel in group.sentinels],
        "SENTINEL_KWARGS": {"password": group.SENTINEL_PASSWORD},
        "PASSWORD": group.PASSWORD,
        "SOCKET_TIMEOUT": 20,
    }
    assert len(works(f"redis://{group.SERVICE}/0?is_master=1", options)) == 1
    group.flush()


@outside.needs("server")
@pytest.mark.slow
def test_a_lock_works_on_a_cluster():
    cluster = topologies.shared_cluster()
    assert len(works(cluster.url, {"timeout": TIMEOUT_SECONDS})) == 3
    cluster.flush()


@pytest.mark.parametrize(
    ("url", "options", "expected"),
    [
        ("redis://host/1", {"db": 2}, "redis://host/1"),
        ("redis://host?db=1", {"db": 2}, "redis://host?db=2&db=1"),
        ("redis://:a?b@host", {"db": 2, "username": None}, "redis://:a?b@host?db=2"),
        ("rediss://host", {"connection_pool_kwargs": {"ssl_cert_reqs": None}}, "rediss://host?ssl_cert_reqs=CERT_NONE"),
        ("redis://host", {"connection_class": "redis.connection.SSLConnection"}, "redis://host?ssl=True"),
    ],
)
def test_connection_options_go_into_the_url_which_takes_precedence(url, options, expected):
    assert Translation([url], options).urls == [expected]


@outside.needs("server")
def test_values_of_another_backends_serializer_are_signed(server):
    options = {"username": "app", "password": PASSWORD, "timeout": TIMEOUT_SECONDS, "prefix": "signed:"}
    forger = Cache(server.address, {"OPTIONS": {**options, "serializer": pickle}})
    cache = Cache(server.address, {"OPTIONS": {**options, "serializer": Serializer}})
    with forger.cache, cache.cache:
        assert (forger.set("key", "forged"), cache.get("key")) == (True, None)


def test_backends_with_equal_settings_share_a_cache():
    one, other = (Cache("equal", {"OPTIONS": {"serializer": Serializer}}) for _ in range(2))
    assert one.cache is other.cache


@outside.needs("server")
def test_the_same_options_work_with_memory_and_local_urls(caplog):
    params = {"OPTIONS": {"CLIENT_CLASS": "django_redis.client.DefaultClient", "NEAR": None, "TIMEOUT": 20}}
    name = uuid.uuid4().hex
    in_process, by_url, by_name = (Cache(url, params) for url in ("memory://", f"local://{name}", f"local:{name}"))
    with in_process.cache, by_url.cache, by_name.cache:
        assert (in_process.set("key", 1), by_url.set("key", 2)) == (True, True)
        assert (in_process.get("key"), by_name.get("key")) == (1, 2)
    assert "private cache" not in caplog.text


@pytest.mark.parametrize(
    ("location", "options", "message"),
    [
        ("http://host", {}, "invalid URL"),
        (["127.0.0.1:1"], {}, "invalid URL"),
        ("", {"colour": 1}, "'colour' is unknown: remove it"),
        ("", {"guard_set": False}, "write 'guard_sets'"),
        ("", {"node_capacity": "lots"}, "node_capacity"),
        ("local:shop", {"STALENES": 1}, "write 'staleness'"),
        ("local://shop?colour=1", {}, "colour"),
        ("local://", {}, "needs a name"),
        ("memory://?node_capacity=lots", {}, "node_capacity"),
        ("unix:///none", {"near": "lots"}, "near"),
        ("unix:///none", {"near": None, "NEAR": None}, "two letter cases"),
        ("unix:///none", {"SERIALIZER": "no.such.Serializer"}, "No module"),
        ("unix:///none", {"SOCKET_TIMEOUT": "soon"}, "socket_timeout"),
        ("unix:///none", {"CONNECTION_POOL_KWARGS": {"ssl_password": "x"}}, "ssl_password is not supported"),
    ],
)
def test_invalid_settings_are_refused_when_the_backend_is_created(location, options, message):
    with pytest.raises(ImproperlyConfigured, match=message):
        Cache(location, {"OPTIONS": options})


@pytest.mark.parametrize(
    "location",
    [
        "cache:6379",
        "redis:/cache",
        "locale:shop",
        "/run/a.sock",
        "${REDIS_URL}",
        "localhost",
        "cache.example",
        "app:sesame@cache",
    ],
)
def test_location_that_looks_like_an_address_is_refused(location):
    with pytest.raises(ImproperlyConfigured, match="is no URL") as raised:
        Cache(location, {})
    assert "sesame" not in str(raised.value)


def test_several_urls_that_may_be_read_replicas_are_logged_once(caplog):
    for _ in range(2):
        Cache("unix:///primary,unix:///replica", {})
    assert ["keep only the primary" in logged for logged in caplog.messages] == [True]


def test_the_check_command_names_the_entry_and_the_option(tmp_path):
    entry = {"BACKEND": "distributed_consistent_cache.contrib.django.Cache", "LOCATION": "unix://:sesame@/none"}
    caches = {"default": entry, "pages": {**entry, "OPTIONS": {"COLOUR": 1}}}
    (tmp_path / "shop.py").write_text(f"SECRET_KEY = 'secret'\nCACHES = {caches}")
    command = [sys.executable, "-m", "django", "check", "--settings=shop", f"--pythonpath={tmp_path}"]
    run = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (run.returncode, run.stderr) == (
        1,
        "CACHES['pages'] is invalid: the option 'colour' is unknown: remove it\n",
    )
