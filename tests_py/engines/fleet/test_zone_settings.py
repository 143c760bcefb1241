"""Zones in URLs: who accepts them, who refuses them, and what happens if the settings and the fleet disagree."""

import asyncio
import uuid

import django
import pytest
from celery import Celery
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from distributed_consistent_cache import Cache, CacheError
from distributed_consistent_cache._backends.locations import of_servers
from distributed_consistent_cache.contrib import cachelib
from distributed_consistent_cache.contrib import django as django_backend
from support import servers
from support.connecting import TIMEOUT_SECONDS, open_async, open_local, wait_until_live
from support.helpers import run_background_ticks, wait_until
from support.zones import ZonedServers, wait_until_settled

DISAGREE = "disagree about zones"


@pytest.fixture
def urls():
    return [f"{url}?zone={zone}" for url, zone in zip(sorted(one.url for one in servers.three()), "abc", strict=True)]


@pytest.fixture
def prefix():
    return f"{uuid.uuid4().hex}:"


def zones_of(cache):
    return [server.zone for server in cache.servers()]


@pytest.mark.parametrize("url", ["memory://?zone=a", "local://shop?zone=a", "local://shop?nodes=3&ZONE=a"])
def test_memory_and_local_urls_refuse_a_zone(url):
    with pytest.raises(ValueError, match="have no zones"):
        Cache.from_url(url)


def test_a_sentinel_url_refuses_a_zone():
    with pytest.raises(ValueError, match="zone"):
        Cache.from_url(f"redis+sentinel://127.0.0.1:{servers.free_port()}/service?zone=a", unsigned=True)


@pytest.mark.parametrize("open_cache", [Cache, lambda: open_local("zones")], ids=["in-process", "local"])
def test_in_process_and_local_caches_refuse_a_change_of_zones(open_cache):
    with open_cache() as cache, pytest.raises(CacheError):
        cache.change_placement(zones={0: "a"})


@pytest.mark.parametrize("zone", ["", "a%20b", "%3Cb%3E", "a%0Ab", "%1B[2J", "z" * 64])
def test_a_zone_name_that_could_be_markup_is_refused(urls, zone):
    with pytest.raises(ValueError, match="zone") as raised:
        Cache.connect([urls[0].replace("zone=a", f"zone={zone}"), *urls[1:]])
    assert str(raised.value).isprintable()


def test_all_urls_need_a_zone_or_none(urls):
    with pytest.raises(ValueError, match="zone"):
        Cache.connect([urls[0].partition("?")[0], *urls[1:]])


@pytest.mark.parametrize("separator", [",", " ", ";"])
def test_one_setting_lists_urls_with_zones(urls, prefix, separator):
    setting = separator.join(f"{url}&bypass=false" for url in urls)
    with Cache.from_url(setting, prefix=prefix, timeout=TIMEOUT_SECONDS) as cache:
        assert zones_of(cache) == ["a", "b", "c"]


def test_an_async_cache_has_zones_and_changes_them(urls, prefix):
    async def main():
        async with await open_async(urls, prefix=prefix) as cache:
            await cache.set("key", 1)
            await cache.change_placement(zones={2: "d"})
            return [server.next_zone for server in cache.cache.servers()], await cache.get_value("key")

    assert asyncio.run(main()) == (["a", "b", "d"], 1)


def django_cache(location, **options):
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()
    return django_backend.Cache(location, {"OPTIONS": {"unsigned": True, "replicas": None, **options}})


def celery_cache(location, **options):
    app = Celery(set_as_current=False, backend=f"dccache+{location}")
    app.conf.cache_backend_options = options
    return app.backend


@pytest.mark.parametrize("backend", [django_cache, cachelib.Cache, celery_cache], ids=["django", "cachelib", "celery"])
def test_framework_backends_pass_the_zones_on(backend, urls, prefix):
    with backend(",".join(urls), prefix=prefix, timeout=TIMEOUT_SECONDS).cache as cache:
        wait_until_live(cache)
        assert zones_of(cache) == ["a", "b", "c"]


def test_djangos_check_of_its_settings_does_not_connect(start_server):
    fleet = ZonedServers(start_server, "ab")
    django_cache(fleet.urls)
    assert [server.ask("DBSIZE") for server in fleet.servers] == [0, 0]


def test_djangos_check_of_its_settings_finds_a_url_without_a_zone(urls):
    with pytest.raises(ImproperlyConfigured, match="zone"):
        django_cache([urls[0].partition("?")[0], *urls[1:]])


def test_urls_with_and_without_zones_count_as_the_same_cache_location(urls):
    assert of_servers(urls, {}) == of_servers([url.partition("?")[0] for url in urls], {})


@pytest.mark.parametrize("theirs", [(None, None, None), ("a", "b", "x")], ids=["none", "another"])
def test_stored_zones_override_those_in_the_urls_with_one_warning(theirs, urls, prefix, connect, caplog):
    run_background_ticks(connect(urls, prefix=prefix), 2)
    assert DISAGREE not in caplog.text

    plain_urls = [url.partition("?")[0] for url in urls]
    given = [f"{url}?zone={zone}" if zone else url for url, zone in zip(plain_urls, theirs, strict=True)]
    cache = connect(given, prefix=prefix)
    wait_until(lambda: DISAGREE in caplog.text)
    run_background_ticks(cache, 3)

    assert zones_of(cache) == ["a", "b", "c"]
    assert caplog.text.count(DISAGREE) == 1


def test_zones_in_urls_are_ignored_with_a_warning_if_the_existing_fleet_has_none(urls, prefix, connect, caplog):
    connect([url.partition("?")[0] for url in urls], prefix=prefix)
    cache = connect(urls, prefix=prefix)

    wait_until(lambda: DISAGREE in caplog.text)
    assert zones_of(cache) == [None, None, None]


@pytest.mark.slow
def test_a_running_client_warns_of_new_zones_and_restores_them_after_an_empty_restart(start_server, connect, caplog):
    fleet = ZonedServers(start_server, "abc")
    cache = connect(fleet.plain_urls)
    with connect(fleet.plain_urls) as operator:
        operator.change_placement(zones=dict(enumerate("abc")), replicas=3)
        wait_until_settled(operator)
    wait_until(lambda: zones_of(cache) == ["a", "b", "c"] and DISAGREE in caplog.text)

    for server in fleet.servers:
        server.kill()
    for server in fleet.servers:
        server.start()
    wait_until(lambda: all(server.ask("EXISTS", "dcc:~ring") for server in fleet.servers))

    newcomer = connect(fleet.plain_urls)
    assert (zones_of(newcomer), newcomer.replicas) == (["a", "b", "c"], 3)


@pytest.mark.fault
def test_a_client_with_a_quorum_of_three_keeps_working_with_two_replicas(urls, prefix, connect):
    options = {"prefix": prefix, "replicas": 3, "write_quorum": 3, "read_quorum": 3}
    cache = connect(urls, **options)
    cache.change_placement(replicas=2)
    wait_until_settled(cache)

    for client in (cache, connect(urls, **options)):
        assert client.replicas == 2
        assert client.set("key", 1)
        assert client.get_value("key") == 1
        assert client.incr("counter")
