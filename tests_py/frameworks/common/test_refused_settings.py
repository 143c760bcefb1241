"""A setting that cannot be obeyed raises at startup, and no backend falls back to a private cache."""

from datetime import timedelta

import django
import pytest
from cachelib.serializers import BaseSerializer
from celery import Celery
from celery.exceptions import ImproperlyConfigured as CeleryError
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from flask import Flask
from flask_caching import Cache as FlaskCache

from distributed_consistent_cache.contrib import cachelib, dogpile, requests_cache
from distributed_consistent_cache.contrib.django import Cache
from support import servers

# No test here connects to it.
URL = "redis://127.0.0.1:1"
BACKENDS = {
    "cachelib": cachelib.Cache,
    "dogpile": lambda location, **options: dogpile.Backend({"location": location, **options}),
    "requests-cache": requests_cache.Cache,
}


@pytest.fixture(autouse=True)
def _django():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


def flask_cache(**config):
    app = Flask(__name__)
    app.config.update({"SECRET_KEY": "s", "CACHE_TYPE": "distributed_consistent_cache.contrib.flask.cache", **config})
    return FlaskCache(app)


@pytest.mark.parametrize("name", BACKENDS)
@pytest.mark.parametrize("location", ["127.0.0.1:6379", "$REDIS_URL", f"{URL}?write-quorum=one", "local://shop?size=1"])
def test_invalid_location_raises_when_the_backend_is_made(name, location):
    with pytest.raises(ValueError, match="URL"):
        BACKENDS[name](location)


@pytest.mark.parametrize("name", ["cachelib", "dogpile"])
def test_server_without_a_signing_key_raises_when_the_backend_is_made(name):
    with pytest.raises(ValueError, match="signing_key"):
        BACKENDS[name](URL)


@pytest.mark.parametrize("name", BACKENDS)
@pytest.mark.parametrize(("location", "is_shared"), [("memory://", False), ("", False), ("pages", True)])
def test_backends_in_one_process_share_only_a_named_location(name, location, is_shared):
    BACKENDS[name](location).cache.set("key", 1)
    assert ("key" in BACKENDS[name](location).cache) == is_shared


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({}, "names no location"),
        ({"CACHE_ARGS": [""]}, "names no location"),
        ({"CACHE_ARGS": [None]}, "names no location"),
        ({"CACHE_OPTIONS": {"location": ""}}, "names no location"),
        ({"CACHE_REDIS_URL": f"{URL}?write-quorum=one"}, "URL"),
        ({"CACHE_REDIS_URL": URL, "SECRET_KEY": None}, "SECRET_KEY"),
        ({"CACHE_ARGS": [URL], "CACHE_REDIS_DB": 3}, "CACHE_REDIS_DB"),
        ({"CACHE_ARGS": ["memory://"], "CACHE_SERIALIZER": BaseSerializer}, "CACHE_SERIALIZER"),
    ],
)
def test_flask_refuses_what_it_cannot_obey(config, message):
    with pytest.raises(ValueError, match=message):
        flask_cache(**config)


def test_flask_accepts_a_database_that_its_url_has_too():
    flask_cache(CACHE_ARGS=[f"{URL}/3"], CACHE_REDIS_DB="3")


@pytest.mark.parametrize(
    ("location", "params", "message"),
    [
        ("127.0.0.1:11211", {}, "no URL"),
        (URL, {"TIMEOUT": "1h"}, "TIMEOUT"),
        (URL, {"OPTIONS": {"COMPRESSOR": "shop.Cipher"}}, "COMPRESSOR"),
        (URL, {"OPTIONS": {"CLIENT_CLASS": "shop.TenantClient"}}, "CLIENT_CLASS"),
        (URL, {"OPTIONS": {"CONNECTION_FACTORY": "shop.Factory"}}, "CONNECTION_FACTORY"),
    ],
)
def test_django_refuses_what_it_cannot_obey(location, params, message):
    with pytest.raises(ImproperlyConfigured, match=message):
        Cache(location, params)


def test_django_takes_an_empty_class_setting_for_none():
    Cache(URL, {"OPTIONS": {"CLIENT_CLASS": "", "CONNECTION_POOL_CLASS": ""}})


def test_django_refuses_a_subclass_whose_timeouts_would_be_skipped():
    class Capped(Cache):
        def get_backend_timeout(self, timeout=None):
            return 5

    with pytest.raises(ImproperlyConfigured, match="get_backend_timeout"):
        Capped("memory://", {})


def test_django_obeys_a_timedelta_and_a_prefix_in_the_process():
    pages = Cache("memory://", {"TIMEOUT": timedelta(seconds=5), "OPTIONS": {"prefix": "pages:"}})
    pages.set("key", 1)
    assert pages.default_timeout == 5
    assert Cache("memory://", {"OPTIONS": {"prefix": "state:"}}).get("key") is None
    assert Cache("memory://", {"OPTIONS": {"prefix": "pages:"}}).get("key") == 1


@pytest.mark.parametrize(
    "url", [f"{URL}?password=hunter2", "redis://:hunter2@127.0.0.1:1,redis://:hunter2@127.0.0.1:2"]
)
def test_celery_refuses_a_password_that_its_report_would_print(url):
    with pytest.raises(CeleryError, match="celery report"):
        Celery("shop", broker="memory://", backend=f"dccache+{url}").backend.get("key")


def test_celery_logs_in_to_every_server_with_the_first_login(request):
    fleet = [servers.Server("--requirepass", "hunter2") for _ in range(3)]
    for server in fleet:
        request.addfinalizer(server.kill)
    url = ",".join(server.url for server in fleet).replace("://", "://default:hunter2@", 1)
    app = Celery("shop", broker="memory://", backend=f"dccache+{url}")

    app.backend.set("key", b"value")
    assert app.backend.get("key") == b"value"
    assert "hunter2" not in app.bugreport()
