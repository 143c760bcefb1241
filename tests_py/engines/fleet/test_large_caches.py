"""Watching a cache visits no more keys as it grows, and a resync survives stalls and the end of its process."""

import contextlib
import gc
import re
import subprocess
import sys
import time
import weakref

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

from distributed_consistent_cache import Cache, CacheError, otel
from faults.proxy import Proxy
from support.connecting import open_cache, wait_until_live
from support.counting import calls
from support.helpers import wait_until
from support.topologies import HOST

KEYS = 30_000


def fill(cache, keys=KEYS):
    for start in range(0, keys, 5000):
        cache.put_many({f"user:{number}": number for number in range(start, start + 5000)})


@pytest.fixture
def server_and_cache(start_server, connect):
    """One server has no background scan."""
    server = start_server()
    cache = connect(server.url, near=None)
    fill(cache)
    return server, cache


def export(cache):
    reader = InMemoryMetricReader()
    otel.instrument(cache, meter_provider=MeterProvider([reader], shutdown_on_exit=False))
    (scope,) = reader.get_metrics_data().resource_metrics[0].scope_metrics
    counts = {metric.name: metric.data.data_points[0].value for metric in scope.metrics}
    return counts.get("cache.entry.count")


def test_printing_or_exporting_stats_scans_a_sample_and_reading_a_count_is_exact(server_and_cache):
    server, cache = server_and_cache
    for watch in (lambda: cache.stats().hits, lambda: repr(cache.stats()), lambda: str(cache.stats())):
        before = calls(server, "scan")
        watch()
        assert calls(server, "scan") - before <= 2

    before = calls(server, "scan")
    assert export(cache) == pytest.approx(KEYS, rel=0.2)
    assert calls(server, "scan") - before < KEYS / 2000

    stats = cache.stats()
    assert "keys=~" in repr(stats)
    assert (stats.nodes[0].entries, stats.keys, stats.entries, stats.as_dict()["keys"]) == (KEYS,) * 4
    assert f"keys={KEYS}," in repr(stats)


def test_stats_key_count_is_an_estimate_if_it_is_first_read_after_close(server_and_cache):
    _, cache = server_and_cache
    stats = cache.stats()
    cache.close()
    assert stats.keys == pytest.approx(KEYS, rel=0.2)


def test_stats_key_count_is_exact_if_the_program_keeps_no_reference_to_the_cache(server_and_cache):
    server, _ = server_and_cache
    assert open_cache(server.url).stats().keys == KEYS


def test_stats_of_a_temporary_cache_object_have_an_exact_key_count(server_and_cache):
    server, _ = server_and_cache
    # Not in the assertion, where pytest would keep the cache.
    stats = open_cache(server.url).stats()
    assert stats.keys == KEYS


def test_stats_do_not_scan_all_keys_of_a_cache_that_a_local_variable_holds(server_and_cache):
    server, _ = server_and_cache
    cache = open_cache(server.url)
    before = calls(server, "scan")
    cache.stats()
    assert calls(server, "scan") - before <= 2


def test_neither_stats_nor_instruments_keep_a_large_cache_alive(server_and_cache):
    server, _ = server_and_cache
    cache = open_cache(server.url)
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader], shutdown_on_exit=False)
    otel.instrument(cache, meter_provider=provider)
    reader.get_metrics_data()
    stats = cache.stats()

    dropped = weakref.ref(cache)
    del cache
    gc.collect()
    assert dropped() is None
    assert (stats.keys, stats.nodes[0].entries) == pytest.approx((KEYS, KEYS), rel=0.2)


def test_stats_key_count_is_an_estimate_if_it_is_first_read_after_the_server_has_failed(server_and_cache):
    server, cache = server_and_cache
    stats = cache.stats()
    server.kill()
    assert (stats.keys, stats.entries) == pytest.approx((KEYS, KEYS), rel=0.2)


def test_reading_the_unseen_writes_statistic_does_not_scan_the_server(server_and_cache):
    server, cache = server_and_cache
    stats = cache.stats()
    before = calls(server, "scan")
    assert (stats.unseen_writes, stats.oldest_unseen) == (0, None)
    assert calls(server, "scan") == before


def add_other_keys(server, count):
    server.ask("EVAL", f"for n = 1, {count} do redis.call('SET', 'other:' .. n, '') end", 0, seconds=60)


def test_small_cache_among_many_other_keys_is_counted_at_once(start_server, connect):
    server = start_server()
    add_other_keys(server, 100_000)
    with connect(server.url) as cache:
        before = cache.stats()
        cache.put_many({f"row:{number}": number for number in range(10)})
        after = cache.stats()
        assert export(cache) == 10

    assert (before.keys, after.keys, after.entries, after.nodes[0].entries) == (0, 10, 10, 10)


def test_stats_do_not_scan_all_keys_of_a_cache_that_has_just_grown_large(start_server, connect):
    server = start_server()
    add_other_keys(server, 20_000)
    cache = connect(server.url, near=None)
    assert cache.stats().keys == 0
    fill(cache)

    before = calls(server, "scan")
    assert cache.stats().hits == 0
    assert calls(server, "scan") - before <= 2


@pytest.mark.slow
def test_export_does_not_scan_a_million_foreign_keys_or_report_a_small_cache_among_them_as_empty(start_server, connect):
    server = start_server()
    add_other_keys(server, 1_000_001)
    cache = connect(server.url)
    cache.set("row", 1)

    before = calls(server, "scan")
    assert export(cache) != 0
    assert calls(server, "scan") - before < 50


def test_small_cache_is_counted_at_once(start_server, connect):
    cache = connect(start_server().url)
    fill(cache, 5000)
    stats = cache.stats()
    cache.put("later", 1)
    assert (stats.keys, stats.entries) == (5000, 5000)


def test_stats_of_a_full_in_process_cache_print_an_estimate_but_give_an_exact_key_count():
    with Cache(3, 2, node_capacity="4MiB") as cache:
        fill(cache, 150_000)
        stats = cache.stats()
        estimate = int(re.search(r"keys=~(\d+)", repr(stats))[1])

        assert stats.keys == len(cache)
        assert estimate == pytest.approx(stats.keys, rel=0.1)


@pytest.mark.parametrize("action", [["status"], ["ready", "--prefix", "dcc:"]], ids=" ".join)
def test_probe_does_not_scan_every_key(start_server, connect, action):
    servers = start_server(), start_server()
    with connect([server.url for server in servers], replicas=2) as cache:
        wait_until_live(cache)
        servers[0].ask("EVAL", "for n = 1, 100000 do redis.call('SET', 'other:' .. n, '') end", 0, seconds=60)

    before = calls(servers[0], "scan")
    command = [sys.executable, "-m", "distributed_consistent_cache", "fleet", *action, "--server", servers[0].url]
    subprocess.run(command, check=True, capture_output=True, timeout=100)
    assert calls(servers[0], "scan") - before < 50


@pytest.fixture
def refill(start_server, connect, stack):
    """Three servers, of which the first has just restarted empty behind a slow link, and the options of a client."""
    servers = [start_server() for _ in range(3)]
    proxies = [stack.enter_context(Proxy(server.socket)) for server in servers]
    urls = [f"redis://{HOST}:{proxy.port}?zone={zone}" for proxy, zone in zip(proxies, "abc", strict=True)]
    options = {"replicas": 3, "write_quorum": "majority", "near": None, "unsigned": True}
    with connect(urls, **options) as cache:
        wait_until_live(cache)
        fill(cache)

    servers[0].kill()
    servers[0].start()
    proxies[0].pause_seconds = 0.01
    return servers, lambda **more: connect(urls, **options, **more)


def wait_for_keys(server, keys):
    wait_until(lambda: server.ask("DBSIZE") > keys)


@pytest.mark.timing
def test_resync_continues_after_a_stall_and_counters_work_meanwhile(refill):
    (restarted, *others), connect = refill
    cache = connect(timeout=1)

    def counts():
        with contextlib.suppress(CacheError):
            return cache.incr("visits")

    wait_for_keys(restarted, 1000)
    for server in others:
        server.stop()
        with contextlib.suppress(CacheError):
            cache.set("session", "Ada")
        time.sleep(1)
        server.resume()
        wait_until(counts)
        assert restarted.ask("DBSIZE") < KEYS

    wait_until_live(cache)
    assert restarted.ask("DBSIZE") > KEYS
    assert cache.stats().fleet["compared"] < 1.4 * KEYS


@pytest.mark.timing
def test_another_process_continues_a_resync(refill):
    (restarted, first_scanned, _), connect = refill
    with connect():
        wait_for_keys(restarted, KEYS // 2)
    stored = restarted.ask("HGET", "dcc:~ledger", "scan").split()
    ticket = restarted.ask("HGET", "dcc:~ledger", "life")
    assert (stored[0], len(stored)) == (b"1", 10)

    wait_until_live(connect())
    assert restarted.ask("HGET", "dcc:~ledger", "life") == ticket
    assert min(restarted.ask("DBSIZE"), first_scanned.ask("DBSIZE")) > KEYS
