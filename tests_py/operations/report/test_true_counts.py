"""`stats()`, the metrics, OpenTelemetry and `dccache report` count each of the application's calls once."""

import asyncio
import collections
import contextlib
import json
import logging
import re
import threading
import types
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from sqlalchemy.orm import Session

from distributed_consistent_cache import AsyncCache, Cache, otel
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions
from support import servers
from support.connecting import open_cache
from support.helpers import wait_until
from support.in_process import dccache
from support.styles import style_fixture  # noqa: F401

from .true_counts import TTL, Application

FIGURES = ["hits", "misses", "puts", "removes", "computed"]


class Place:
    """An open cache, and the options with which a command finds it."""

    def __init__(self, kind):
        self.is_in_process = kind == "in process"
        if self.is_in_process:
            self.cache = Cache(3, 2, decode="plain")
            return

        urls = [server.url for server in servers.three()[: 3 if kind == "fleet" else 1]]
        prefix = f"{uuid.uuid4().hex}:"
        options = {"near": None} if kind == "no near cache" else {}
        self.cache = open_cache(urls, prefix=prefix, decode="plain", **options)
        self.words = ["--prefix", prefix, *(f"--server={url}" for url in urls)]

    def final_report(self):
        self.cache.close()
        return json.loads(dccache("report", "--json", *self.words).stdout)


@pytest.fixture(params=["in process", "one server", "no near cache", "fleet"])
def place(request):
    place = Place(request.param)
    with place.cache:
        yield place


def in_stats(cache):
    stats = cache.stats()
    return collections.Counter({name: getattr(stats, name) for name in FIGURES})


def in_metrics(cache):
    counts = collections.Counter()
    for name, count in re.findall(
        rf"^dcc_(near_hits|{'|'.join(FIGURES)})_total.* (\d+)$", cache.metrics(), re.MULTILINE
    ):
        counts[name.removeprefix("near_")] += int(count)
    return counts


def in_opentelemetry(cache):
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader], shutdown_on_exit=False)
    otel.instrument(cache, meter_provider=provider)

    metrics = reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    points = {point.attributes.get("cache.result"): point.value for one in metrics for point in one.data.data_points}
    results = ["hit", "miss", "stored", "removed", "computed"]
    return collections.Counter({name: points[result] for name, result in zip(FIGURES, results, strict=True)})


def assert_figures(place, **expected):
    for figures in (in_stats, in_metrics, in_opentelemetry):
        assert figures(place.cache) == collections.Counter(expected), figures.__name__

    if not place.is_in_process:
        report = place.final_report()
        hits = report["near_hits"] + report["server_hits"]
        found = {
            "hits": hits,
            "misses": report["calls"] - hits,
            "puts": report["writes"],
            "computed": report["computed"],
        }
        assert found == {name: expected.get(name, 0) for name in found}


@pytest.mark.parametrize("depth", [2, *(pytest.param(depth, marks=pytest.mark.slow) for depth in (0, 1, 5))])
def test_every_figure_equals_the_true_count_of_random_calls(place, style, depth):
    names = [f"level-{letter}" for letter in "abcde"[:depth]]
    application = Application(place.cache, style, names, is_in_process=place.is_in_process)

    for step in range(150):
        with place.cache.fresh() if step % 5 == 0 else contextlib.nullcontext():
            name = application.step()
        assert in_stats(place.cache) == application.counts, name

    assert_figures(place, **application.counts)


@pytest.mark.slow
def test_hits_are_exact_and_timed_beyond_the_reports_first_thousand(place):
    function = place.cache.memoize(ttl=TTL, tags=["a"])(lambda: 1)
    for _ in range(3000):
        function()

    assert tuple(function.cache_info()) == (2999, 1)
    # One call in 64 is timed, with gaps of up to 127.
    assert 20 <= place.cache.stats().latency["get"].count <= 100
    assert_figures(place, hits=2999, misses=1, puts=1, computed=1)


def test_prime_and_set_with_tags_are_one_put_each(place):
    place.cache.delete("key")
    assert place.cache.memoize(ttl=TTL)(lambda: 1).prime(2)
    assert place.cache.set("key", 1, ttl=TTL, tags=["a"])
    assert_figures(place, puts=2, removes=1)


def test_caller_that_waits_for_a_computation_is_one_miss(place):
    cache = place.cache

    def compute():
        wait_until(lambda: cache.stats().misses == 4)
        return 1

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: cache.get_or_compute("key", compute, ttl=TTL, tags=["a"]), range(4)))
    assert_figures(place, misses=4, puts=1, computed=1)


def test_own_reads_of_one_task_do_not_hide_the_gets_of_another(place):
    async def main(cache):
        await cache.put_many({"read": 1, "replaced": 1})
        for _ in range(20):
            await asyncio.gather(cache.replace("replaced", 2), cache.get("read"), cache.get("absent"))

    asyncio.run(main(AsyncCache(place.cache)))
    assert_figures(place, hits=20, misses=20, puts=22)


def test_own_read_of_one_thread_does_not_hide_the_get_of_another():
    def loads(data):
        other = threading.Thread(target=cache.get, args=["absent"])
        other.start()
        other.join()
        return json.loads(data)

    with Cache(nodes=1, serializer=types.SimpleNamespace(dumps=json.dumps, loads=loads)) as cache:
        cache.set("key", 0)
        cache.replace("key", 1)
        assert in_stats(cache) == collections.Counter(misses=1, puts=2)


def test_transaction_counts_what_its_caller_gets(place):
    cache = place.cache
    engine = sa.create_engine("sqlite://")
    track_transactions(cache, engine)
    cache.get_or_compute("result", lambda: 1, ttl=TTL)

    with Session(engine) as session:
        session.execute(sa.text("CREATE TABLE rows (id INTEGER)"))
        cache.set("own", 1)
        assert cache.get_value("own") == 1
        assert list(cache.get_many(["own"])) == ["own"]
        assert cache.get_or_compute("result", lambda: 2, ttl=TTL) == 2
    engine.dispose()

    assert (cache.stats().hits, cache.stats().misses) == (2, 2)


@pytest.mark.parametrize("method", ["memoize", "get_or_compute", "get_or_compute_many"])
def test_unreadable_result_is_a_miss_and_is_logged_once(place, style, method, caplog):
    cache = style.of(place.cache)
    call = {
        "memoize": cache.memoize(ttl=TTL)(style.function(uuid.uuid4)),
        "get_or_compute": lambda: cache.get_or_compute("id", uuid.uuid4, ttl=TTL),
        "get_or_compute_many": lambda: cache.get_or_compute_many(["id"], lambda _: {"id": uuid.uuid4()}, ttl=TTL),
    }[method]
    for _ in range(5):
        style.run(call())

    assert_figures(place, misses=5, puts=5, computed=5)
    wait_until(lambda: "a cached result cannot be read" in caplog.text)
    assert caplog.text.count("a cached result cannot be read") == 1
    if not place.is_in_process:
        assert place.final_report()["misses_by_cause"]["unreadable"] == 4


def test_return_of_a_server_is_a_warning_like_its_failure(server, connect, caplog):
    cache = connect(server.url, near=None)
    cache.set("key", 1)
    server.kill()
    cache.get("key")
    server.start()

    def has_logged_return():
        cache.get("key")
        return any(record.levelno == logging.WARNING and "is up again" in record.message for record in caplog.records)

    wait_until(has_logged_return)
