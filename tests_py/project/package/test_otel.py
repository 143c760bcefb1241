"""OpenTelemetry reads what a cache does, and sees each computation if it is asked to."""

import gc
import re
import weakref
from typing import Any

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from distributed_consistent_cache import Cache, otel


@pytest.fixture
def reader() -> InMemoryMetricReader:
    return InMemoryMetricReader()


def read(reader: InMemoryMetricReader) -> dict[Any, Any]:
    """Each number, by the name of its metric and its attributes but that of the cache."""
    data = reader.get_metrics_data()
    found = {}
    for metric in data.resource_metrics[0].scope_metrics[0].metrics if data else []:
        for point in metric.data.data_points:
            attributes = dict(point.attributes)
            assert attributes.pop("cache.name") == "users"
            found[(metric.name, *attributes.values())] = point.value
    return found


def test_metrics_are_collected_until_the_cache_is_closed(reader: InMemoryMetricReader) -> None:
    cache = Cache(nodes=1)
    otel.instrument(cache, "users", meter_provider=MeterProvider([reader]))
    cache.put("key", 1)
    cache.get("key"), cache.get("absent")
    cache.get_or_compute("other", lambda: 2, ttl=60)
    found = read(reader)
    assert found["cache.requests", "get", "hit"] == 1
    assert found["cache.requests", "get", "miss"] >= 2
    assert found["cache.requests", "put", "stored"] == 2
    assert (found["cache.fills", "computed"], found["cache.entry.count",]) == (1, 2)
    assert 0 < found["cache.memory.usage",] < found["cache.memory.limit",]
    gone = weakref.ref(cache)
    cache.close()
    del cache
    gc.collect()
    assert gone() is None


def test_computation_creates_a_span_when_enabled() -> None:
    spans = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    for is_traced in (False, True):
        with Cache(nodes=1) as cache:
            otel.instrument(cache, "users", spans=is_traced, tracer_provider=provider)
            cache.get_or_compute("key", lambda: 1, ttl=60)
            cache.get_or_compute("key", lambda: 1, ttl=60)
            with pytest.raises(ZeroDivisionError):
                cache.get_or_compute("wrong", lambda: 1 // 0, ttl=60)
    assert [span.name for span in spans.get_finished_spans()] == ["cache.compute"] * 2
    first, second = spans.get_finished_spans()
    assert dict(first.attributes or {}) == {"cache.name": "users", "cache.key": "key"}
    assert [event.name for event in second.events] == ["exception"]


def test_a_span_has_no_random_token_of_its_key() -> None:
    spans, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    with Cache(nodes=1) as cache:
        otel.instrument(cache, spans=True, tracer_provider=provider)
        cache.get_or_compute("session:8kq0x3n5v7b2m9c4z1l6j8h3g5f7d2s0", lambda: 1, ttl=60)
    (span,) = spans.get_finished_spans()
    assert re.fullmatch(r"session:<token#\w{6}>", str((span.attributes or {})["cache.key"]))


def test_several_caches_are_distinguished_by_name(reader: InMemoryMetricReader) -> None:
    provider, caches = MeterProvider([reader]), {"pages": Cache(nodes=1), "sessions": Cache(nodes=1)}
    for keys, (name, cache) in enumerate(caches.items(), 1):
        otel.instrument(cache, name, meter_provider=provider)
        cache.put_many(dict.fromkeys(map(str, range(keys)), 0))
    data = reader.get_metrics_data()
    assert data is not None
    (entries,) = [one for one in data.resource_metrics[0].scope_metrics[0].metrics if one.name == "cache.entry.count"]
    assert {point.attributes["cache.name"]: point.value for point in entries.data.data_points} == {
        "pages": 1,
        "sessions": 2,
    }
