"""A URL says the production setup, in every backend, and settings that give less than they say warn once."""

import uuid

import django
import flask
import flask_caching
import pytest
from celery import Celery
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from distributed_consistent_cache import NoLiveNodeError, QuorumError, _core
from distributed_consistent_cache.contrib.django import Cache as DjangoCache
from support import outside, servers
from support.connecting import TIMEOUT_SECONDS, wait_until_live
from support.helpers import wait_until
from support.zones import ZonedServers, wait_until_down

pytestmark = outside.needs("server")

PRODUCTION = "&replicas=3&write_quorum=majority"
DEFAULT_CLIENT = "django_redis.client.DefaultClient"


@pytest.fixture
def prefix():
    return f"{uuid.uuid4().hex}:"


def zoned(zones="abc"):
    return ",".join(f"{server.url}?zone={zone}" for server, zone in zip(servers.three(), zones, strict=True))


def django_backend(location, **options):
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()
    return DjangoCache(location, {"OPTIONS": {"timeout": TIMEOUT_SECONDS, **options}})


def test_url_alone_gives_three_replicas_and_a_majority(start_server, connect, caplog):
    fleet = ZonedServers(start_server, "abc")
    urls = ",".join(fleet.urls) + PRODUCTION
    with (
        django_backend(urls, CLIENT_CLASS=DEFAULT_CLIENT, prefix="site:").cache as site,
        Celery(backend=f"dccache+{urls}", set_as_current=False).backend.cache as results,
    ):
        caches = [connect(urls), site, results]
        for cache in caches:
            wait_until_live(cache)
            assert (cache.replicas, _core._ServerOps.shortfalls(cache)) == (3, [])
        assert "LOCATION" not in caplog.text

        fleet.kill("a")
        fleet.kill("b")
        for cache in caches:
            wait_until_down(cache, 2)
            with pytest.raises(QuorumError):
                cache.incr("key")


@pytest.mark.parametrize(
    ("first", "last", "options", "message"),
    [
        ("&replicas=2", "&replicas=3", {}, "conflicting values for replicas"),
        ("&write_quorum=one", PRODUCTION, {}, "conflicting values for write_quorum"),
        ("", PRODUCTION, {"write_quorum": "one"}, "conflicting values for write_quorum"),
        ("", PRODUCTION, {"replicas": 2}, "conflicting values for replicas"),
        ("", "&replicas=2&replicas=3", {}, "two values"),
        ("", "&replicas=4", {}, "from 1 to 3"),
        ("", "&replicas=0", {}, "from 1 to 100"),
        ("", "&write_quorum=4", {}, "from 1 to 3"),
        ("", "&write_quorum=most", {}, "one, majority, all"),
    ],
)
def test_conflicting_or_invalid_query_is_refused(connect, first, last, options, message):
    urls = zoned().replace("zone=a", f"zone=a{first}") + last
    with pytest.raises(ValueError, match=message):
        connect(urls, **options)
    with pytest.raises(ImproperlyConfigured, match=message):
        django_backend(urls, **options)


@pytest.mark.parametrize(
    ("zones", "options", "warning"),
    [
        ("abc", {"replicas": 2, "write_quorum": "majority"}, "one server makes writes miss"),
        ("abc", {"read_quorum": 3, "near": None}, "one server makes reads miss"),
        ("abc", {"replicas": 1}, "one server loses keys"),
        ("aab", {}, "one zone makes writes miss"),
        ("aaa", {}, "one zone loses keys"),
        ("aAb", {}, "differ only in case"),
        ("abc", {"replicas": 3, "read_quorum": "majority"}, "turns the near cache off"),
    ],
)
def test_weak_fleet_setup_is_logged_once_by_the_django_check_or_the_client(
    connect, caplog, prefix, zones, options, warning
):
    backend = django_backend(zoned(zones), prefix=prefix, **options)
    assert caplog.text.count(warning) == 1
    backend.cache.close()

    cache = connect(zoned(zones), prefix=f"other-{prefix}", **options)
    wait_until(lambda: f"other-{prefix}" in caplog.text)
    assert (caplog.text.count(warning), len(_core._ServerOps.shortfalls(cache))) == (2, 1)


@pytest.mark.parametrize(
    ("location", "options", "warning"),
    [
        ("redis://127.0.0.1:1/1,redis://127.0.0.1:2", {}, "differ in their database"),
        ("redis://127.0.0.1:1,redis://127.0.0.1:2?ssl=true", {}, "differ in their use of TLS"),
        ("redis://127.0.0.1:1,redis://127.0.0.1:2?password=x", {}, "differ in their use of a login"),
        ("rediss://127.0.0.1:1,rediss://127.0.0.1:2?ssl_cert_reqs=none", {}, "differ in their TLS options"),
        ("redis+sentinel://127.0.0.1:1/shop?write_quorum=majority", {}, "have no effect"),
        ("unix:///a,unix:///b", {"CLIENT_CLASS": DEFAULT_CLIENT}, "only the first URL"),
    ],
)
def test_django_backend_warns_of_inconsistent_url_settings_without_connecting(
    caplog, prefix, location, options, warning
):
    django_backend(location, prefix=prefix, **options)
    assert caplog.text.count(warning) == 1


def test_client_warns_of_a_zone_on_the_only_server(connect, caplog, prefix):
    connect(zoned().partition(",")[0], prefix=prefix)
    wait_until(lambda: "it is the only server" in caplog.text)


def test_client_warns_of_a_fleet_that_was_founded_in_mixed_databases(start_server, connect, caplog):
    first, second = ZonedServers(start_server, "ab").urls
    connect([f"{first}&db=2", second])
    connect([f"{first}&db=2", f"{second}&db=2"])
    wait_until(lambda: "choose a new prefix" in caplog.text)


def test_flask_uses_its_database_on_every_server(start_server):
    fleet = ZonedServers(start_server, "abc")
    config = {
        "CACHE_TYPE": "distributed_consistent_cache.contrib.flask.cache",
        "CACHE_REDIS_URL": ",".join(fleet.urls),
        "CACHE_REDIS_DB": 2,
    }
    with flask_caching.Cache(flask.Flask("site"), config=config).cache.cache as cache:
        assert [server.address for server in cache.servers()] == [f"{url}?db=2" for url in fleet.plain_urls]


def test_denied_prefix_is_named_in_the_advice(start_server, connect):
    fleet = ZonedServers(start_server, "ab", "--user", "default", "on", "nopass", "~shop:*", "+@all")
    with pytest.raises(NoLiveNodeError, match=r"the rule ~celery:\*"):
        connect(fleet.urls, prefix="celery:")


def test_urls_with_zones_are_a_fleet_despite_a_leftover_client_class(caplog, prefix):
    backend = django_backend(zoned(), prefix=prefix, CLIENT_CLASS=DEFAULT_CLIENT)
    with backend.cache as cache:
        assert cache.replicas == 3
    assert "only the first URL" not in caplog.text
