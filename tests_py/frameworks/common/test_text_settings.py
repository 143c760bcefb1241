"""The framework backends take their settings as text."""

import django
import flask
import flask_caching
import pytest
from celery import Celery
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from distributed_consistent_cache import Cache, SerializationError
from distributed_consistent_cache.contrib import cachelib, celery, dogpile, requests_cache
from distributed_consistent_cache.contrib.django import Cache as DjangoBackend
from distributed_consistent_cache.contrib.django._settings import TrackedShared
from distributed_consistent_cache.contrib.starlette import CacheMiddleware
from support import servers


@pytest.fixture(scope="module", autouse=True)
def _settings():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


@pytest.fixture
def tcp_url(start_server):
    port = servers.free_port()
    start_server("--port", str(port))
    return f"redis://127.0.0.1:{port}"


@pytest.mark.parametrize("false", ["False", "0", "off\r\n"])
def test_django_parses_the_text_false_as_a_boolean(false):
    options = dict.fromkeys(("IGNORE_EXCEPTIONS", "GUARD_SETS", "TRACK_TRANSACTIONS"), false)
    backend = DjangoBackend("\ufeffmemory://\n", {"OPTIONS": options})

    assert backend._is_strict
    assert not backend._guards_sets
    assert not isinstance(backend._shared, TrackedShared)


@pytest.mark.parametrize(
    ("text", "seconds"), [("60", 60), ("60.0", 60), ("0.5", 1), ("0", 0), ("None", None), ("", 300)]
)
def test_django_accepts_its_timeout_as_a_string(text, seconds):
    assert DjangoBackend("", {"TIMEOUT": text}).default_timeout == seconds


def test_django_refuses_a_boolean_option_whose_text_is_neither_true_nor_false():
    with pytest.raises(ImproperlyConfigured, match="'1h'"):
        DjangoBackend("", {"OPTIONS": {"IGNORE_EXCEPTIONS": "1h"}})


def test_middleware_accepts_settings_as_strings():
    middleware = CacheMiddleware(None, Cache(), inherit="False", body_max="5")
    assert (middleware._inherit, middleware._body_max) == (False, 5)


def test_django_signs_values_when_unsigned_is_false(tcp_url, connect):
    options = {"UNSIGNED": "False", "DECODE": "", "SERIALIZER": "", "SSL": "False", "TIMEOUT": "20"}
    with DjangoBackend(tcp_url, {"OPTIONS": options | {"CONNECT_TIMEOUT": "20"}}).cache as cache:
        cache.set("key", 1)

    with connect(tcp_url, unsigned="True") as other, pytest.raises(SerializationError):
        other.get("key")
    with pytest.raises(ValueError, match="signing_key"):
        Cache.connect(tcp_url, unsigned="False")


def test_flask_accepts_settings_as_strings():
    config = {
        "CACHE_TYPE": "distributed_consistent_cache.contrib.flask.cache",
        "CACHE_ARGS": "memory://",
        "CACHE_DEFAULT_TIMEOUT": "60",
        "CACHE_OPTIONS": {"NODES": "2", "GUARD_SETS": "False"},
    }
    backend = flask_caching.Cache(flask.Flask(__name__), config=config).cache

    assert backend.default_timeout == 60
    assert backend.cache.replicas == 2
    assert not backend._guards_sets


def test_cachelib_parses_the_text_false_as_a_boolean():
    assert cachelib.Cache(ignore_delete_many_errors="False").ignore_delete_many_errors is False


def test_celery_uses_no_tls_if_its_ssl_setting_is_the_text_false(tcp_url):
    app = Celery(set_as_current=False)
    app.conf.update(redis_backend_use_ssl="False", cache_backend_options={"CONNECT_TIMEOUT": "20", "decode": ""})

    with celery.Backend(app, url=tcp_url).cache as cache:
        assert cache.set("key", 1)


def test_celery_applies_the_query_of_its_url():
    assert celery.Backend(Celery(set_as_current=False), url="memory://?nodes=2").cache.replicas == 2


def test_dogpile_accepts_settings_as_strings(start_server):
    backend = dogpile.Backend({"location": start_server().url, "lock_timeout": "60.5", "timeout": "20"})

    with backend.cache:
        assert backend.get_mutex("key").acquire()
        assert not backend.get_mutex("key").acquire(wait=False)


def test_requests_cache_does_not_unpickle_if_decode_is_an_empty_string():
    cache = requests_cache.Cache("blank-decode", decode="").cache
    cache.set("key", ValueError())

    with pytest.raises(SerializationError):
        cache.get("key")
