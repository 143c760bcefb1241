"""Counters never fall, and statistics keep the moment at which they were taken."""

import os
import threading
from collections.abc import Callable
from typing import Any

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

from distributed_consistent_cache import Cache, otel
from support.connecting import Connect, wait_until_live
from support.helpers import wait_until
from support.programs import RunProgram
from support.servers import Server

COUNTERS = ("hits", "misses", "puts", "removes", "evictions")


def counters(cache: Cache[Any]) -> dict[str, int]:
    stats = cache.stats()
    return {name: getattr(stats, name) for name in COUNTERS}


@pytest.mark.parametrize("writes", [1, 1000])
def test_stats_of_a_large_cache_keep_a_partition_that_has_healed(writes: int) -> None:
    with Cache(nodes=3, replicas=3, node_capacity="64MiB", gossip_interval=None) as cache:
        cache.put_many((f"row:{number}", number) for number in range(40_000))
        cache.cut([0, 1], [2])
        cache.put_many((f"late:{number}", number) for number in range(writes))

        during = cache.stats()
        cache.heal()
        cache.sync()
        assert during.as_dict()["unseen_writes"] == writes
        assert during.keys == 40_000 + writes
        assert writes == 1 or during.effective_copies < 3
        assert cache.stats().unseen_writes == 0


def test_totals_keep_the_calls_of_a_removed_server(start_server: Callable[..., Server], connect: Connect) -> None:
    cache = connect([start_server().url for _ in range(3)], replicas=1, near=None)
    wait_until_live(cache)
    for number in range(60):
        key = f"row:{number}"
        cache.get(key), cache.set(key, 1), cache.get(key), cache.delete(key)

    cache.remove_node(max(cache.stats().nodes, key=lambda node: node.puts).id)
    wait_until(lambda: len(cache.stats().nodes) == 2)
    assert counters(cache) == {"hits": 60, "misses": 60, "puts": 60, "removes": 60, "evictions": 0}


def test_evictions_continue_after_a_restart(start_server: Callable[..., Server], connect: Connect) -> None:
    server = start_server("--maxmemory", "4mb")
    cache = connect(server.url, near=None)
    cache.put_many((f"page:{number}", os.urandom(4000)) for number in range(2000))
    before = cache.stats().evictions
    assert before > 500

    server.kill()
    server.start()
    wait_until(lambda: cache.stats().evictions > 0 and cache.servers()[0].evictions == 0)
    stats = cache.stats()
    assert stats.evictions == stats.nodes[0].evictions == before


def test_counters_never_fall_while_hits_are_undone_and_nodes_fail() -> None:
    with Cache(nodes=3, replicas=2) as cache:
        is_done = threading.Event()

        def work() -> None:
            while not is_done.is_set():
                cache.set("price", 1, tags=["tea"])
                cache.get("price"), cache.clear_tag("tea"), cache.get("price")
                cache.fail_node(0), cache.recover_node(0)

        worker = threading.Thread(target=work)
        worker.start()
        try:
            seen = [counters(cache) for _ in range(300)]
        finally:
            is_done.set()
            worker.join()

    for name in COUNTERS:
        assert [counts[name] for counts in seen] == sorted(counts[name] for counts in seen)


def test_opentelemetry_adds_up_the_caches_of_one_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(otel, "_STATS_CACHE_SECONDS", 0)
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader], shutdown_on_exit=False)
    totals = []

    for reads in (5, 2, 1):
        with Cache(nodes=1) as cache:
            otel.instrument(cache, meter_provider=provider)
            cache.get_many(map(str, range(reads)))
            data: Any = reader.get_metrics_data()
            (requests,) = [
                one for one in data.resource_metrics[0].scope_metrics[0].metrics if one.name == "cache.requests"
            ]
            totals.append(sum(point.value for point in requests.data.data_points))

    assert totals == [5, 7, 8]


@pytest.mark.parametrize("first", ["", "meter_provider=provider", "meter_provider=metrics.get_meter_provider()"])
@pytest.mark.parametrize("last", ["", "meter_provider=provider"])
def test_caches_from_before_and_after_the_sdk_have_metrics(run_program: RunProgram, first: str, last: str) -> None:
    program = f"""
        import logging
        from distributed_consistent_cache import Cache, otel
        from opentelemetry import metrics
        from opentelemetry.sdk.metrics import MeterProvider, export

        logging.getLogger("opentelemetry").setLevel(logging.ERROR)
        reader = export.InMemoryMetricReader()
        provider, caches = MeterProvider([reader]), [Cache(nodes=1) for _ in range(3)]
        otel.instrument(caches[0], "a", {first})
        otel.instrument(caches[1], "b")
        metrics.set_meter_provider(provider)
        otel.instrument(caches[2], "c", {last})

        (scope,) = reader.get_metrics_data().resource_metrics[0].scope_metrics
        print(*sorted(point.attributes["cache.name"] for point in scope.metrics[-1].data.data_points))
    """
    assert run_program(program) == "a b c\n"
