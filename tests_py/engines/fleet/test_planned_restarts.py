"""Calls whose server stops while they are under way, and the memory that its refill takes."""

import contextlib
import os

import django
import pytest
from django.conf import settings

from distributed_consistent_cache import QuorumError, _core
from distributed_consistent_cache.contrib.django import Cache as DjangoCache
from faults.proxy import Proxy, calls_script
from support.connecting import TIMEOUT_SECONDS, wait_until_live

pytestmark = pytest.mark.fault


class Stopping(Proxy):
    """Once armed, it ends all connections and stops listening at the next write of the key `fatal`."""

    is_armed = False

    def forward(self, piece):
        if self.is_armed and calls_script(piece, b"fatal"):
            self.__exit__()
        return piece


@pytest.fixture
def pair(start_server, socket_folder):
    """The URLs of two servers, and their proxies by id."""
    paths = [f"{socket_folder}/{number}" for number in range(2)]
    with contextlib.ExitStack() as stack:
        proxies = [stack.enter_context(Stopping(start_server().url.removeprefix("unix://"), path)) for path in paths]
        yield [f"unix://{path}" for path in paths], proxies


def step_back(cache, server):
    wait_until_live(cache)
    assert _core._ServerOps.step_back(cache, server)
    _core._ServerOps.refresh(cache)


@pytest.mark.parametrize("server", [0, 1])
def test_increment_succeeds_if_a_server_stops_after_it_was_prepared_for_a_restart(pair, connect, server):
    urls, proxies = pair
    cache = connect(urls)
    step_back(cache, server)
    assert cache.incr("fatal") == 1

    proxies[server].is_armed = True
    assert cache.incr("fatal") == 2


@pytest.mark.parametrize("step", ["take", "release"])
def test_lock_survives_the_stop_of_its_decider_with_two_replicas(pair, connect, step):
    urls, proxies = pair
    cache = connect(urls)
    step_back(cache, 1)

    proxies[0].is_armed = step == "take"
    with cache.lock("fatal", ttl=60):
        proxies[0].is_armed = True
    assert cache.servers()[0].state == "down"


def test_django_incr_raises_a_quorum_error_and_not_key_not_found_if_its_outcome_is_unknown(pair):
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()

    urls, proxies = pair
    backend = DjangoCache(urls, {"OPTIONS": {"timeout": TIMEOUT_SECONDS, "replicas": 2}})
    with backend.cache as cache:
        step_back(cache, 1)
        assert (backend.add("fatal", 1), backend.incr("fatal")) == (True, 2)

        proxies[0].is_armed = True
        with pytest.raises(QuorumError):
            backend.incr("fatal")


def test_repair_reads_large_values_in_small_batches_even_after_many_small_values(start_server, connect):
    source, restarted = (
        start_server("--slowlog-log-slower-than", "0", "--slowlog-max-len", "100000") for _ in range(2)
    )
    cache = connect([source.url, restarted.url], near=None, write_quorum=2)

    def refill(rows):
        wait_until_live(cache)
        assert cache.put_many(rows) == []
        restarted.ask("DEL", *(f"dcc:{key}" for key in rows))
        source.ask("SLOWLOG", "RESET")
        assert cache.sync().converged
        assert restarted.ask("EXISTS", *(f"dcc:{key}" for key in rows)) == len(rows)
        # Whether a read had 30 keys. The log omits further ones.
        return any(
            words[0] == b"MGET" and len(words) > 30 for _, _, _, words, *_ in source.ask("SLOWLOG", "GET", 100_000)
        )

    assert refill({f"small {number}": number for number in range(500)})
    assert not refill({f"large {number}": os.urandom(200_000) for number in range(60)})
