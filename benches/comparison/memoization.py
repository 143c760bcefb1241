"""Rows for hits that need no server call: memoized functions against their peers, and features against a plain hit."""

import contextlib
import importlib
import itertools
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from distributed_consistent_cache import Cache

from .clients import connect
from .rows import THIS, Row, Rows, Sides, ratio_max, timed
from .setup import Setup
from .values import PAGE, SHORT

ENTRIES_MAX: Final = 10_000
TTL_SECONDS: Final = 3600
PAGES: Final = 300

# The decorator of each peer, from its module. They run without a TTL, which is their fastest setting.
PEERS: Final[dict[str, Callable[[Any], Any]]] = {
    "warp_cache": lambda module: module.cache(max_size=ENTRIES_MAX),
    "cachebox": lambda module: module.cached(module.LRUCache(ENTRIES_MAX)),
    "moka-py": lambda module: module.cached(maxsize=ENTRIES_MAX),
}

CALLS: Final = ('f("user:1")', "f(1)", 'f("user:1", 2025)', 'f(user="user:1")', 'f("Zoë")')


def rows(setup: Setup) -> Rows:
    """Return the rows. Those on the near cache need a server."""
    installed = setup.installed(*PEERS)
    for call in CALLS:
        yield Row(f"memoized `{call}`", partial(_against_peers, installed, call, SHORT), ratio_max(1.5))
    yield Row("memoized 11 kB `str`", partial(_against_peers, installed, CALLS[0], PAGE), ratio_max(2.5))
    yield Row(
        f"memoized 11 kB `str`, {PAGES} keys", partial(_against_peers, installed, CALLS[1], PAGE, PAGES), ratio_max(2.5)
    )
    yield Row("memoized recursion, each miss", partial(_recursion_against_peers, setup.installed("cachetools", *PEERS)))
    places: dict[str, Callable[[], Cache[Any]]] = {"": _in_process}
    if setup.has_servers:
        places[", near cache"] = lambda: connect(setup.server.url, prefix="hits:")
    for place, open_cache in places.items():
        yield Row(f"namespace `get`{place}", partial(_namespace, open_cache), ratio_max(1.3))
        yield Row(f"`get_or_compute` hit{place}", partial(_get_or_compute, open_cache), ratio_max(1.3))
        yield Row(f"memoized, 100 dependencies{place}", partial(_dependencies, open_cache), ratio_max(20))
        yield Row(f"memoized recursion, ten times as deep{place}", partial(_recursion, open_cache), ratio_max(15))
        yield Row(f"memoized, two tags and `stale`{place}", partial(_tags_and_stale, open_cache), ratio_max(1.5))


def _in_process() -> Cache[Any]:
    return Cache(nodes=1, node_capacity="64MiB")


@contextlib.contextmanager
def _memoized(decorators: dict[str, Any], call: str, result: str, keys: int = 1) -> Iterator[Sides]:
    """Time a call under each decorator, and check afterwards that only the first call missed.

    With several keys, the calls go through that many numbers instead.
    """
    misses = []

    def side(name: str) -> Callable[..., str]:
        def report(user: object, year: int = 2024) -> str:
            misses.append(name)
            return result if keys == 1 else f"{user}{result}"

        # The name is part of this cache's key, and two sides may share a cache.
        report.__qualname__ = f"report_{list(decorators).index(name)}"
        return decorators[name](report)  # type: ignore[no-any-return]

    statement = call if keys == 1 else "for key in keys: f(key)"
    yield {name: timed(statement, per=keys, f=side(name), keys=list(range(keys))) for name in decorators}
    assert misses == [name for name in decorators for _ in range(keys)], f"{call} was not always a hit: {misses[:10]}"


@contextlib.contextmanager
def _against_peers(installed: set[str], call: str, result: str, keys: int = 1) -> Iterator[Sides]:
    peers = {
        name: decorator(importlib.import_module(name.replace("-", "_")))
        for name, decorator in PEERS.items()
        if name in installed
    }
    with (
        _in_process() as cache,
        _memoized({THIS: cache.memoize(ttl=TTL_SECONDS), **peers}, call, result, keys) as sides,
    ):
        yield sides


@contextlib.contextmanager
def _tags_and_stale(open_cache: Callable[[], Cache[Any]]) -> Iterator[Sides]:
    with open_cache() as cache:
        decorators = {
            THIS: cache.memoize(ttl=TTL_SECONDS, tags=["users", "reports"], stale=60),
            "without": cache.memoize(ttl=TTL_SECONDS),
        }
        with _memoized(decorators, CALLS[0], SHORT) as sides:
            yield sides


@contextlib.contextmanager
def _dependencies(open_cache: Callable[[], Cache[Any]]) -> Iterator[Sides]:
    with open_cache() as cache:
        computed = []

        @cache.memoize(ttl=TTL_SECONDS)
        def price(product: int) -> int:
            return product

        @cache.memoize(ttl=TTL_SECONDS)
        def page(products: int) -> str:
            computed.append(sum(map(price, range(products))))
            return SHORT

        yield {THIS: timed("f(100)", f=page), "without": timed("f(0)", f=page)}
        assert len(computed) == 2, "the page was not always a hit"


@contextlib.contextmanager
def _recursion(open_cache: Callable[[], Cache[Any]]) -> Iterator[Sides]:
    with open_cache() as cache:

        @cache.memoize(ttl=TTL_SECONDS)
        def fibonacci(n: int, run: int) -> int:
            return n if n < 2 else fibonacci(n - 1, run) + fibonacci(n - 2, run)

        names: dict[str, Any] = {"f": fibonacci, "runs": itertools.count()}
        yield {THIS: timed("f(200, next(runs))", **names), "depth 20": timed("f(20, next(runs))", **names)}


@contextlib.contextmanager
def _recursion_against_peers(installed: set[str]) -> Iterator[Sides]:
    """Time Fibonacci numbers from an empty table. No peer passes invalidations on to outer results."""

    def memoized(decorator: Callable[[Any], Any]) -> Any:
        @decorator
        def fibonacci(n: int, run: int) -> Any:
            return n if n < 2 else fibonacci(n - 1, run) + fibonacci(n - 2, run)

        assert fibonacci(30, -1) == 832_040
        return fibonacci

    peers = PEERS | {
        "cachetools": lambda module: module.cached(module.TTLCache(ENTRIES_MAX, TTL_SECONDS), lock=threading.RLock())
    }
    with _in_process() as cache:
        decorators: dict[str, Any] = {THIS: cache.memoize(ttl=TTL_SECONDS)}
        for name in sorted(installed):
            decorators[name] = peers[name](importlib.import_module(name.replace("-", "_")))
        yield {
            name: timed("f(200, next(runs))", per=201, f=memoized(decorator), runs=itertools.count())
            for name, decorator in decorators.items()
        }


@contextlib.contextmanager
def _namespace(open_cache: Callable[[], Cache[Any]]) -> Iterator[Sides]:
    with open_cache() as cache:
        users = cache.namespace("users")
        for place in (cache, users):
            place.put("user:1", SHORT)
            assert place.get("user:1")[0] == SHORT
        yield {THIS: timed('cache.get("user:1")', cache=users), "`get`": timed('cache.get("user:1")', cache=cache)}


@contextlib.contextmanager
def _get_or_compute(open_cache: Callable[[], Cache[Any]]) -> Iterator[Sides]:
    def miss() -> str:
        raise AssertionError("get_or_compute missed")

    with open_cache() as cache:
        cache.put("user:1", SHORT)
        cache.get_or_compute("user:2", lambda: SHORT, ttl=TTL_SECONDS)
        yield {
            THIS: timed(f'cache.get_or_compute("user:2", miss, ttl={TTL_SECONDS})', cache=cache, miss=miss),
            "`get`": timed('cache.get("user:1")', cache=cache),
        }
