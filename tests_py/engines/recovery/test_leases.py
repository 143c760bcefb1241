"""Stampede protection between processes, with slow and with failing sources."""

import time

import pytest

from distributed_consistent_cache._core import _FillOps
from support.helpers import wait_until

pytestmark = pytest.mark.fault


def test_lease_is_renewed_while_the_function_runs(start, style):
    site = start(2 if style.is_async else 1)
    cache, other = site.connect(), site.connect()

    def lease_ms():
        if len(site.servers) == 1:
            # The lease is the first 10 seconds of its placeholder's TTL.
            return site.servers[0].ask("PTTL", "dcc:row") - 50_000
        keys = [(server, key) for server in site.servers for key in server.ask("KEYS", "dcc:~fills:*")]
        return max(server.ask("PTTL", key) for server, key in keys)

    def load():
        wait_until(lambda: 0 < lease_ms() < 9000)
        wait_until(lambda: lease_ms() > 9000, seconds=8)
        with pytest.raises(TimeoutError):
            other.get_or_compute("row", lambda: "twice", timeout=0.05, ttl=60)
        return "once"

    assert style.run(style.of(cache).get_or_compute("row", style.function(load), ttl=60)) == "once"
    assert other.get_or_compute("row", lambda: "twice", ttl=60) == "once"


def test_waiting_clients_compute_concurrently_once_the_function_has_failed_repeatedly(site, run_threads):
    clients, running, overlaps = [site.connect() for _ in range(5)], set(), []

    def call(number):
        def load():
            running.add(number)
            wait_until(lambda: sum(client.stats().compute_waits for client in clients) >= 4)
            overlaps.append(len(running))
            # After two failures the other clients compute together. Clients that queued would time out here.
            if len(overlaps) > 2:
                wait_until(lambda: max(overlaps) > 1)
            running.remove(number)
            raise OSError("the database is down")

        with pytest.raises(OSError, match="the database is down"):
            clients[number].get_or_compute("row", load, ttl=60)

    run_threads(5, call)
    assert overlaps[0] == 1
    assert max(overlaps) > 1


def test_overlapping_batches_of_several_clients_compute_each_key_once(site, run_threads):
    clients, asked = [site.connect() for _ in range(4)], []

    def load(keys):
        asked.extend(keys)
        time.sleep(0.02)
        return dict.fromkeys(keys, 1)

    keys = [f"row {number}" for number in range(40)]
    results = run_threads(4, lambda number: clients[number].get_or_compute_many(keys[:: (-1) ** number], load, ttl=60))
    assert results == [dict.fromkeys(keys, 1)] * 4
    assert sorted(asked) == sorted(keys)


def test_lease_of_a_missing_key_is_granted_to_one_client(site):
    first, second = site.connect(), site.connect()
    fills = _FillOps.begin(first, ["row"]) + _FillOps.begin(second, ["row"])
    assert [fill.is_granted for fill in fills] == [True, False]
