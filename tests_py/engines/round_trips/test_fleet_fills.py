"""What a fleet's fill does in the round trip of its value, as each server shows it."""

import pytest

from engines.round_trips.callers import NUMBERS
from support import servers
from support.connecting import wait_until_live

DAY_SECONDS = 86_400


@pytest.fixture
def prefix():
    return f"fills{next(NUMBERS)}:"


@pytest.fixture(params=["1MiB", None])
def cache(request, connect, prefix):
    cache = connect([server.url for server in servers.three()], prefix=prefix, near=request.param)
    wait_until_live(cache)
    return cache


def replicas_of_tag(prefix):
    return [(server, name) for server in servers.three() for name in server.ask("KEYS", f"{prefix}*dcc:tag:tag")]


def assert_tag_outlives_a_day(prefix):
    replicas = replicas_of_tag(prefix)
    assert [server.ask("TTL", name) > DAY_SECONDS for server, name in replicas] == [True] * 3
    assert len({server.ask("GET", name) for server, name in replicas}) == 1


@pytest.mark.parametrize("is_new", [True, False])
def test_result_extends_its_tag_on_every_replica(cache, prefix, is_new):
    if not is_new:
        cache.get_or_compute("brief", int, ttl=60, tags=["tag"])
    cache.get_or_compute("key", int, ttl=DAY_SECONDS, tags=["tag"])

    assert_tag_outlives_a_day(prefix)


@pytest.mark.parametrize("replica", [0, 1])
def test_extension_restores_a_new_tag_that_one_replica_has_evicted(cache, prefix, replica):
    def evict():
        server, name = replicas_of_tag(prefix)[replica]
        return server.ask("DEL", name)

    cache.get_or_compute("key", evict, ttl=DAY_SECONDS, tags=["tag"])

    assert_tag_outlives_a_day(prefix)
    assert cache.get_value("key") == 1


def test_extension_does_not_revive_a_tag_that_was_cleared_during_the_computation(cache):
    cache.get_or_compute("key", lambda: cache.clear_tag("tag") or "stale", ttl=DAY_SECONDS, tags=["tag"])

    assert "key" not in cache


@pytest.mark.parametrize("is_rejected", [False, True])
def test_lease_is_released_when_the_call_returns(cache, prefix, is_rejected):
    def leases():
        return sum(len(server.ask("KEYS", f"*{prefix[:-1]}*~fills*")) for server in servers.three())

    def factory():
        if is_rejected:
            cache.delete("key")
        return leases()

    assert cache.get_or_compute("key", factory, ttl=60) == 1
    assert leases() == 0
    assert ("key" in cache) is not is_rejected
