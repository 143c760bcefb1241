"""Generation keys on servers live little longer than what they protect, and never shorter."""

import math
import uuid

import pytest

from distributed_consistent_cache import ManualClock
from support import servers
from support.helpers import wait_until

DAY = 86_400


class Site:
    """A cache with a manual clock, and its servers."""

    def __init__(self, connect, count, **options):
        self.servers = servers.three()[:count]
        self.clock = ManualClock()
        self._prefix = f"{uuid.uuid4().hex}:"
        urls = [server.url for server in self.servers]
        self.cache = connect(urls, prefix=self._prefix, clock=self.clock, **options)

    def _names(self, server):
        return [name for kind in ("tag", "namespace") for name in server.ask("KEYS", f"{self._prefix}*dcc:{kind}:*")]

    def server_ttls(self):
        """Return the TTL of each replica of each generation key."""
        return [server.ask("TTL", name) for server in self.servers for name in self._names(server)]

    def ttls(self):
        """Return the TTLs of the generation keys by the cache's clock."""
        names = {name for server in self.servers for name in self._names(server)}
        return [self.cache.ttl(name.decode().removeprefix(self._prefix)) for name in names]

    def page(self, ttl, meanwhile=int):
        """Compute a page that depends on a key, a function, a namespace and two tags."""
        item = self.cache.namespace("shop").memoize(ttl=2, tags=["items"])(lambda: "item")
        self.cache.get_or_compute("page", lambda: (item(), meanwhile()), ttl=ttl, tags=["pages"])


@pytest.fixture(params=[(1, {}), (1, {"near": None}), (3, {})], ids=["single", "no near cache", "fleet"])
def site(request, connect):
    count, options = request.param
    return Site(connect, count, **options)


def test_generation_keys_of_short_lived_results_expire_soon(site):
    site.page(2)
    assert len(site.ttls()) == 5
    assert all(2 < ttl <= 70 for ttl in site.server_ttls())


def test_generation_keys_of_a_result_without_a_ttl_do_not_expire(site):
    site.page(math.inf)
    assert set(site.server_ttls()) == {-1}


def test_unread_result_without_a_ttl_stays_valid(site):
    site.page(math.inf)
    site.clock.advance(400 * DAY)
    assert "page" in site.cache


def test_touch_extends_the_generation_keys_of_a_result(site):
    site.page(2)
    assert site.cache.touch("page", 7200)
    site.clock.advance(7000)
    assert "page" in site.cache


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3], ids=["single", "fleet"])
def test_result_is_stored_after_a_computation_that_outlasts_new_generation_keys(connect, count):
    site = Site(connect, count)

    def take_long():
        site.clock.advance(30)
        wait_until(lambda: min(site.ttls()) > 50)
        site.clock.advance(45)

    site.page(600, take_long)
    assert "page" in site.cache


def test_clears_of_unused_tags_and_namespaces_expire_soon(connect):
    site = Site(connect, 1)
    site.cache.clear_tags(map(str, range(200)))
    site.cache.namespace("shop").clear()

    ttls = site.server_ttls()
    assert len(ttls) == 200 + 16 + 1
    assert all(0 < ttl <= 80 for ttl in ttls)


def test_result_is_not_stored_if_the_clear_of_its_added_tag_was_evicted(connect):
    server = servers.three()[0]
    prefix = f"{uuid.uuid4().hex}:"
    cache = connect(server.url, prefix=prefix)
    cache.get_or_compute("creates the group keys", lambda: cache.add_tags("other"), ttl=600)

    def price():
        cache.clear_tag("brand")
        assert server.ask("DEL", f"{prefix}dcc:tag:brand") == 1
        cache.add_tags("brand")

    cache.get_or_compute("price", price, ttl=600)
    assert "price" not in cache


def test_namespace_outlives_its_value_if_the_first_extension_fails(connect, start_server):
    server = start_server()
    sessions = connect(server.url).namespace("sessions")
    sessions.set("short", 1, ttl=1)
    server.ask("ACL", "SETUSER", "default", "-setrange")

    assert sessions.set("long", 2, ttl=DAY)

    (generation_key,) = server.ask("KEYS", "*dcc:namespace:*")
    assert server.ask("TTL", generation_key) > DAY
