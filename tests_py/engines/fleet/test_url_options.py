"""An option at the end of a fleet's URL applies to the whole fleet, and a majority has a longer default timeout."""

import threading

import flask
import flask_caching
import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache._backends.shared import Shared
from support.connecting import wait_until_live
from support.helpers import wait_until
from support.in_process import dccache
from support.zones import ZonedServers

RECOMMENDED = "&replicas=3&write_quorum=majority"


@pytest.fixture
def fleet(start_server):
    return ZonedServers(start_server, "abc")


def url_of(fleet, query=""):
    return ",".join(fleet.urls) + RECOMMENDED + query


def databases(cache):
    return [server.address.partition("?db=")[2] for server in cache.servers()]


def test_database_of_the_last_url_keeps_two_caches_apart(fleet, connect):
    default, pages, sessions = (connect(url_of(fleet, query)) for query in ("", "&db=1", "&db=2"))
    for cache in default, pages, sessions:
        wait_until_live(cache)
        cache.set("key", databases(cache))

    pages.clear()
    assert (default.get_value("key"), sessions.get_value("key")) == ([""] * 3, ["2"] * 3)
    done = dccache("fleet", "ready", fleet.plain_urls[0], "--all", "--server", url_of(fleet, "&db=2&timeout=20"))
    assert done.returncode == 0


def test_database_of_the_last_url_is_not_shared_if_another_url_has_its_own_or_a_server_is_listed_twice(fleet, connect):
    first, second, third = fleet.plain_urls
    assert databases(connect([f"{first}?db=0", second, f"{third}?db=2"])) == ["", "", "2"]
    assert databases(connect([first, f"{first}?db=3"], prefix="one:")) == ["", "3"]


def test_flask_applies_the_database_of_the_last_url_before_its_own_setting(fleet):
    app = flask.Flask(__name__)
    app.config.update(
        CACHE_TYPE="distributed_consistent_cache.contrib.flask.cache",
        CACHE_REDIS_URL=url_of(fleet, "&timeout=20&db=2"),
        CACHE_REDIS_DB=0,
    )
    with flask_caching.Cache(app).cache.cache as cache:
        assert databases(cache) == ["2"] * 3


@pytest.mark.parametrize("last_server", ["up", "down", "empty"])
def test_fleet_with_mixed_databases_keeps_its_members_and_data(fleet, connect, last_server):
    with connect(url_of(fleet, "&db=2").replace("?zone=a", "?db=0&zone=a")) as founder:
        wait_until_live(founder)
        founder.set("session", "Ada")

    if last_server != "up":
        fleet.servers[2].kill()
    if last_server == "empty":
        fleet.servers[2].start()

    worker = connect(url_of(fleet, "&db=2"))
    assert (databases(worker), worker.get_value("session")) == (["", "", "2"], "Ada")
    assert not any(b"db2" in server.ask("INFO", "keyspace") for server in fleet.servers[:2])


@pytest.mark.parametrize(
    ("location", "waits"),
    [
        ("redis://one,redis://two,redis://three?write_quorum=majority", True),
        ("redis://one?socket_timeout=none", True),
        ("redis://one?timeout=5s", True),
        ("redis://one?timeout=5s&socket_timeout=5", False),
        ("redis://one,redis://two?TIMEOUT=10", False),
        ("local://shop?timeout=10", False),
    ],
)
def test_backends_wait_in_a_stall_unless_the_url_has_a_timeout(location, waits):
    shared = Shared(location, {})
    assert shared.add_backend(waits=True) is shared._stalls_by_waits[waits]


@pytest.mark.parametrize("value", ["5s", "500ms", "-1", "inf", "PT5S"])
def test_url_timeout_in_the_format_of_another_redis_client_is_ignored_with_a_warning(
    start_server, connect, caplog, value
):
    cache = connect(f"{start_server().url}?timeout={value}")
    assert cache.incr("visits") == 1
    wait_until(lambda: "timeout= in the URL is ignored" in caplog.text)


@pytest.mark.fault
@pytest.mark.parametrize("query", ["&timeout=30", "&timeout=0.001&socket_timeout=30"])
def test_call_waits_through_a_stall_that_is_shorter_than_the_timeout_in_the_url(fleet, query):
    with Cache.from_url(url_of(fleet, query)) as cache:
        wait_until_live(cache)
        for server in fleet.servers:
            server.stop()
            threading.Timer(2.5, server.resume).start()
        assert cache.incr("visits") == 1


@pytest.mark.timing
@pytest.mark.parametrize("first", range(3))
def test_two_stalls_of_half_a_second_fail_no_call(fleet, first):
    def stall_in_turn():
        for server in (fleet.servers * 2)[first : first + 2]:
            server.stop()
            threading.Event().wait(0.5)
            server.resume()

    with Cache.from_url(url_of(fleet)) as cache:
        wait_until_live(cache)
        stalls = threading.Thread(target=stall_in_turn)
        stalls.start()

        visits = 0
        while stalls.is_alive() or visits < 300:
            visits += 1
            with cache.lock(f"row:{visits}", ttl=60):
                assert (cache.incr("visits"), cache.set(f"row:{visits}:seen", 1)) == (visits, True)
        wait_until(lambda: cache.get_value("visits") == visits)
