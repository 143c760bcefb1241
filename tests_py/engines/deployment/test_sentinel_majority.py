"""A client uses the primary that most Sentinels name now, whatever their epochs are."""

import contextlib
import time

import pytest

from distributed_consistent_cache import NoLiveNodeError
from engines.deployment.events import IMPATIENT, Endpoint, assert_follows, writes_all
from support import servers
from support.topologies import HOST, Node, poll


@pytest.fixture
def start():
    with contextlib.ExitStack() as stack:
        yield lambda *lines, **options: stack.enter_context(contextlib.closing(Node(*lines, **options)))


@pytest.fixture
def sentinel(start):
    """Starts a Sentinel that names the server at a port, or none. It never agrees to a failover."""

    def start_sentinel(port=None, epoch=0):
        lines = [f"sentinel monitor shop {HOST} {port} 9", f"sentinel config-epoch shop {epoch}"]
        return start(*(lines if port else []), is_sentinel=True)

    return start_sentinel


def url_of(*sentinels):
    return f"redis+sentinel://{','.join(sentinel.address for sentinel in sentinels)}/shop"


def point(sentinels, primary):
    for sentinel in sentinels:
        sentinel.pipeline([("SENTINEL", "REMOVE", "shop"), ("SENTINEL", "MONITOR", "shop", HOST, primary.port, 9)])


def uses(cache, primary):
    return [server.address for server in cache.servers()] == [f"valkey://{primary.address}"]


@pytest.mark.parametrize("is_running", [False, True], ids=["dead", "running"])
def test_one_outdated_sentinel_is_outvoted_even_after_the_others_die(connect, start, sentinel, is_running):
    primary, old = start(), start()
    good = [sentinel(primary.port) for _ in range(2)]
    odd = sentinel(old.port if is_running else servers.free_port(), epoch=3)
    caches = [connect(url_of(odd, *good)), connect(url_of(*good, odd))]
    for dying in [None, *good]:
        if dying:
            dying.kill()
        for cache in caches:
            cache.sync()
            assert uses(cache, primary)
            assert writes_all(cache, "value")
    assert old.ask("DBSIZE") == 0


def test_sentinel_that_names_a_dead_server_or_a_replica_loses_a_tie(connect, start, sentinel):
    primary = start()
    replica, good = start(f"replicaof {HOST} {servers.free_port()}"), sentinel(primary.port)
    for port in (servers.free_port(), replica.port):
        assert uses(connect(url_of(sentinel(port, epoch=3), good)), primary)


@pytest.mark.timing
@pytest.mark.parametrize("running", [3, 1])
def test_client_follows_sentinels_whose_epochs_were_reset(connect, start, sentinel, running):
    old, new = start(), start()
    sentinels = [sentinel(old.port, epoch=5) for _ in range(3)]
    cache = connect(url_of(*sentinels), **IMPATIENT)
    assert writes_all(cache, "old")
    for dead in sentinels[running:]:
        dead.kill()
    point(sentinels[:running], new)
    assert_follows(cache, connect, url_of(*sentinels))


@pytest.mark.parametrize("fault", ["knows no primary", "names a dead one", "names an old one"])
def test_service_address_leads_to_the_majority(connect, start, sentinel, fault):
    primary, old = start(), start()
    port = {"knows no primary": None, "names a dead one": servers.free_port(), "names an old one": old.port}[fault]
    odd, good = sentinel(port, epoch=3), [sentinel(primary.port) for _ in range(2)]
    with Endpoint(odd) as service:
        # The client's first three connections reach the odd one twice.
        service.lead_to(odd, odd, good[0], odd, good[1])
        assert uses(connect(url_of(service)), primary)
    assert old.ask("DBSIZE") == 0


def test_service_address_is_dialled_again_while_its_sentinel_knows_no_primary(connect, start, sentinel):
    primary = start()
    with Endpoint(sentinel()) as service:
        cache = connect(url_of(service), connect_timeout=None)
        service.lead_to(sentinel(primary.port))
        poll(lambda: writes_all(cache, "value"), "the client to reach the other Sentinel")


@pytest.mark.timing
def test_client_behind_a_service_address_follows_two_of_three_sentinels(connect, start, sentinel):
    old, new = start(), start()
    sentinels = [sentinel(old.port, epoch=5) for _ in range(3)]
    with Endpoint(*sentinels) as service:
        cache = connect(url_of(service), **IMPATIENT)
        assert writes_all(cache, "old")
        point(sentinels[1:], new)
        assert_follows(cache, connect, url_of(service))


@pytest.mark.slow
def test_single_sentinel_is_dialled_less_and_less_often(connect, start, sentinel):
    only = sentinel(start().port)
    cache = connect(url_of(only))
    for _ in range(100):
        cache.sync()
        time.sleep(0.02)
    assert int(only.info("stats")["total_connections_received"]) < 30


def test_error_says_that_a_sentinel_announced_an_unreachable_address(connect, sentinel):
    port = servers.free_port()
    with pytest.raises(NoLiveNodeError, match=f"{HOST}:{port}: .*a Sentinel announced this address"):
        # The Sentinel must answer within this time, and the error comes at its end.
        connect(url_of(sentinel(port)), connect_timeout=3)
