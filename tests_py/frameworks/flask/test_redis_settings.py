"""A Flask app that changes only CACHE_TYPE stays on its Redis servers, or gets an error."""

import contextlib
import uuid
from urllib.parse import quote

import pytest
import redis
from flask import Flask
from flask_caching import Cache

from support import servers, topologies
from support.connecting import TIMEOUT_SECONDS

PASSWORD = "p@ssw/rd?x=1&%+"


@pytest.fixture
def backend():
    def make(**config):
        app = Flask(__name__)
        app.config.update({"SECRET_KEY": "of tests", **config})
        return Cache(app, config={"CACHE_TYPE": "distributed_consistent_cache.contrib.flask.cache"}).cache

    return make


@pytest.fixture
def stored_key(backend):
    """Store a value on servers, and return the pattern of its key."""

    def store(**config):
        prefix = f"{uuid.uuid4().hex}:"
        cache = backend(CACHE_OPTIONS={"prefix": prefix, "timeout": TIMEOUT_SECONDS}, **config)
        with cache.cache:
            assert cache.set("user", 1)
        return f"{prefix}*user"

    return store


@pytest.mark.parametrize("kind", ["url", "url and db", "host"])
def test_server_database_and_password_are_taken_from_the_cache_redis_settings(stored_key, caplog, kind):
    with contextlib.closing(topologies.Node(password=PASSWORD)) as node:
        url = f"redis://:{quote(PASSWORD, safe='')}@{node.address}"
        settings = {
            "url": {"CACHE_REDIS_URL": f"{url}/3", "CACHE_REDIS_DB": 0},
            "url and db": {"CACHE_REDIS_URL": url, "CACHE_REDIS_DB": 3},
            "host": {
                "CACHE_REDIS_HOST": "127.0.0.1",
                "CACHE_REDIS_PORT": str(node.port),
                "CACHE_REDIS_DB": 3,
                "CACHE_REDIS_PASSWORD": PASSWORD,
                "CACHE_REDIS_URL": None,
            },
        }
        pattern = stored_key(**settings[kind])

        with redis.Redis("127.0.0.1", node.port, 3, PASSWORD) as client:
            assert len(client.keys(pattern)) == 1
    assert "CACHE_" not in caplog.text


def test_values_go_to_the_cluster_in_cache_redis_cluster(stored_key):
    nodes = topologies.shared_cluster().primaries
    pattern = stored_key(CACHE_REDIS_CLUSTER=", ".join(f"127.0.0.1:{node.port}" for node in nodes))

    assert sum(len(node.ask("KEYS", pattern)) for node in nodes) == 1


def test_values_go_to_the_primary_found_through_cache_redis_sentinels(stored_key):
    service = topologies.shared_sentinels()
    pattern = stored_key(
        CACHE_REDIS_SENTINELS=[("127.0.0.1", node.port) for node in service.sentinels],
        CACHE_REDIS_SENTINEL_MASTER=service.SERVICE,
        CACHE_REDIS_SENTINEL_PASSWORD=service.SENTINEL_PASSWORD,
        CACHE_REDIS_PASSWORD=service.PASSWORD,
    )

    assert len(service.primary.ask("KEYS", pattern)) == 1


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ({"SECRET_KEY": None}, "no SECRET_KEY"),
        ({"CACHE_OPTIONS": {"node_capacity": "2MiB"}}, "node_capacity"),
        ({"CACHE_REDIS_SENTINEL_MASTER": "shop"}, "several kinds"),
        ({"CACHE_REDIS_URL": "http://:hunter2@127.0.0.1"}, "URL"),
        ({"CACHE_REDIS_HOST": object()}, "not a str"),
        ({"CACHE_REDIS_URL": ""}, "CACHE_ARGS names no location"),
    ],
)
def test_app_that_cannot_use_the_settings_does_not_start(backend, config, reason):
    with pytest.raises((TypeError, ValueError), match=reason) as raised:
        backend(**{"CACHE_REDIS_URL": f"redis://:hunter2@127.0.0.1:{servers.free_port()}", **config})
    assert "hunter2" not in str(raised.value)


def test_app_with_its_own_location_is_warned_of_the_settings(backend, caplog):
    assert backend(CACHE_REDIS_URL="redis://:hunter2@127.0.0.1:1", CACHE_ARGS=["memory://"]).set("key", 1)
    assert "ignores CACHE_REDIS_URL" in caplog.text
    assert "hunter2" not in caplog.text
