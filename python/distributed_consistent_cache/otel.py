"""What a cache does, for OpenTelemetry.

every collection  ->  cache.stats()  ->  cache.requests, cache.fills, cache.evictions ..     (`instrument`)
get_or_compute    ->  with spans=True: a span around each computation

It needs `opentelemetry-api`, which `pip install 'distributed-consistent-cache[otel]'` brings. There are no semantic
conventions for caches yet, so names follow the general ones; `cache.name` tells the caches of a program apart.
"""

from __future__ import annotations

import time
import weakref
from typing import TYPE_CHECKING, Any, Final

from opentelemetry import metrics, trace
from opentelemetry.metrics import CallbackOptions, Observation

from ._compute.singleflight import singleflight_of
from ._core import CacheError, __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from ._core import Cache, Stats

_SCOPE: Final = "distributed_consistent_cache"
# The instruments of one collection are read one after the other.
_STATS_CACHE_SECONDS: Final = 0.5

# An attribute, and the counter of `Stats` for each of its values.
_REQUESTS: Final = {
    ("get", "hit"): "hits",
    ("get", "miss"): "misses",
    ("put", "stored"): "puts",
    ("put", "refused"): "puts_refused",
    ("remove", "removed"): "removes",
    ("remove", "refused"): "removes_refused",
}
_FILLS: Final = {
    "computed": "computed",
    "waited": "compute_waits",
    "stale": "stale_answers",
    "refreshed": "refreshes",
    "lost": "fills_lost",
}


class _CachedStats:
    """A cache whose statistics are read at most twice a second, and which is not kept alive."""

    def __init__(self, cache: Cache[Any]) -> None:
        self._cache = weakref.ref(cache)
        self._stats: Stats | None = None
        self._until = 0.0

    def stats(self) -> Stats | None:
        """Return them; nothing once the cache is closed or gone."""
        now = time.monotonic()
        if now >= self._until:
            cache = self._cache()
            try:
                self._stats = None if cache is None else cache.stats()
            except CacheError:
                self._stats = None
            self._until = now + _STATS_CACHE_SECONDS
        return self._stats


def instrument(
    cache: Cache[Any],
    name: str = "default",
    *,
    spans: bool = False,
    meter_provider: metrics.MeterProvider | None = None,
    tracer_provider: trace.TracerProvider | None = None,
) -> None:
    """Have OpenTelemetry read what a cache does, for as long as it is open.

    name: the attribute `cache.name`. spans: one for each computation of
    `get_or_compute` and `memoize`, named `cache.compute`, with the key as
    `cache.key`. meter_provider, tracer_provider: None for the global ones.

    cache.requests (`cache.operation`, `cache.result`), cache.fills
    (`cache.result`), cache.evictions, cache.entry.count, cache.memory.usage
    and cache.memory.limit in bytes. Call it once for a cache.
    """
    watched, meter = _CachedStats(cache), metrics.get_meter(_SCOPE, __version__, meter_provider)

    def observe(read: Callable[[Stats], Iterable[tuple[int, dict[str, str]]]]) -> Any:
        def callback(_: CallbackOptions) -> Iterable[Observation]:
            stats = watched.stats()
            found = () if stats is None else read(stats)
            return [Observation(count, {"cache.name": name, **attributes}) for count, attributes in found]

        return [callback]

    def requests(stats: Stats) -> Iterable[tuple[int, dict[str, str]]]:
        for (operation, result), counter in _REQUESTS.items():
            yield getattr(stats, counter), {"cache.operation": operation, "cache.result": result}

    def fills(stats: Stats) -> Iterable[tuple[int, dict[str, str]]]:
        for result, counter in _FILLS.items():
            yield getattr(stats, counter), {"cache.result": result}

    meter.create_observable_counter("cache.requests", observe(requests), "{request}", "Gets, puts and removes")
    meter.create_observable_counter("cache.fills", observe(fills), "{fill}", "What became of values that were missed")

    def total(counter: str) -> Any:
        return observe(lambda stats: [(getattr(stats, counter), {})])

    meter.create_observable_counter("cache.evictions", total("evictions"), "{entry}", "Entries that found no room")
    meter.create_observable_up_down_counter("cache.entry.count", total("keys"), "{entry}", "Live keys")
    meter.create_observable_up_down_counter("cache.memory.usage", total("bytes_used"), "By", "Bytes that are used")
    meter.create_observable_up_down_counter("cache.memory.limit", total("bytes_max"), "By", "Bytes that may be used")
    if spans:
        tracer = trace.get_tracer(_SCOPE, __version__, tracer_provider)
        singleflight_of(cache).span = lambda key: tracer.start_as_current_span(
            "cache.compute", attributes={"cache.name": name, "cache.key": key}
        )
