"""Rows for what the framework layers add to a call: Flask-Caching, transaction tracking, and async Django requests."""

import asyncio
import contextlib
import importlib
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from distributed_consistent_cache import Cache

from .clients import connect
from .django_backends import VCACHE, open_backend
from .rows import THIS, Row, Rows, Sides, Turn, ratio_max, timed
from .setup import Setup
from .values import PAGE, RECORD, SHORT

TTL_SECONDS: Final = 3600
SETTINGS: Final = [f"setting{number % 20}" for number in range(60)]
REQUESTS: Final = 200
BATCH: Final = [f"batch:{number}" for number in range(5)]


def rows(setup: Setup) -> Rows:
    """Return the rows. All but one need a server."""
    places: dict[str, Callable[[], Cache[Any]]] = {"": Cache}
    if setup.has_servers:
        places[", near cache"] = lambda: connect(setup.server.url, prefix="tracked:")
    if setup.installed("sqlalchemy"):
        for place, open_cache in places.items():
            yield Row(f"memoized hit with `track_transactions`{place}", partial(_tracked, open_cache), ratio_max(3))

    if setup.has_servers and setup.installed("flask-caching"):
        yield Row("CPU of a hit of Flask-Caching's `memoize`", partial(_flask, setup.server.url), ratio_max(1.1))
    if setup.has_servers and setup.installed(VCACHE):
        name = f"{REQUESTS} concurrent async Django requests"
        yield Row(name, partial(_async_django, setup.server.url), ratio_max(1.0))


@contextlib.contextmanager
def _tracked(open_cache: Callable[[], Cache[Any]]) -> Iterator[Sides]:
    """No transaction is open, but the thread has had one, as in any worker."""
    engine = importlib.import_module("sqlalchemy").create_engine("sqlite://")
    contrib = importlib.import_module("distributed_consistent_cache.contrib.sqlalchemy")

    def report(_user: str) -> str:
        return SHORT

    with open_cache() as tracked, open_cache() as untracked:
        contrib.track_transactions(tracked, engine)
        with engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE users (name text)")
        engine.dispose()

        caches = {THIS: tracked, "without": untracked}
        functions = {name: cache.memoize(ttl=TTL_SECONDS, version=name)(report) for name, cache in caches.items()}
        yield {name: timed('f("user:1")', f=function) for name, function in functions.items()}
        assert all(function.cache_info().misses == 1 for function in functions.values()), "a call was not a hit"


@contextlib.contextmanager
def _flask(url: str) -> Iterator[Sides]:
    ours = {
        "CACHE_TYPE": "distributed_consistent_cache.contrib.flask.cache",
        "CACHE_ARGS": [url],
        "CACHE_OPTIONS": {"prefix": "flask:", "timeout": 20},
    }
    with _flask_site(ours) as this, _flask_site({"CACHE_TYPE": "SimpleCache"}) as simple:
        yield {THIS: this, "SimpleCache": simple}


@contextlib.contextmanager
def _flask_site(config: dict[str, Any]) -> Iterator[Turn]:
    """Yield a turn that serves a page, and gives the microseconds of CPU for each of its memoized settings."""
    app = importlib.import_module("flask").Flask(__name__)
    app.secret_key = "the secret key of a benchmark"
    cache = importlib.import_module("flask_caching").Cache(app, config=config)
    computed = []

    def read_setting(name: str) -> str:
        computed.append(name)
        return name.upper()

    setting = cache.memoize(timeout=TTL_SECONDS)(read_setting)

    def page() -> str:
        # A usual request has missed some key, and each hit must then be compared with that miss.
        cache.get("maintenance")
        began = time.thread_time()
        for name in SETTINGS:
            setting(name)
        return str((time.thread_time() - began) / len(SETTINGS) * 1e6)

    app.add_url_rule("/", view_func=page)
    browser = app.test_client()
    yield lambda: float(browser.get("/").text)

    assert len(computed) == len(set(SETTINGS)), "a setting was not always a hit"
    if hasattr(backend := app.extensions["cache"][cache], "failures"):
        backend.cache.close()


@contextlib.contextmanager
def _async_django(url: str) -> Iterator[Sides]:
    openers = {name: partial(open_backend, name, url, prefix=f"async-{name}") for name in (THIS, VCACHE)}
    for open_one in openers.values():
        open_one().set_many({"record": RECORD, "page": PAGE, "counter": 0} | dict.fromkeys(BATCH, RECORD))

    this = openers[THIS]()
    with this.cache, asyncio.Runner() as runner:
        yield {
            THIS: lambda: runner.run(_serve(openers[THIS], this.cache.fresh)),
            VCACHE: lambda: runner.run(_serve(openers[VCACHE], contextlib.nullcontext)),
        }
        assert not this.failures, f"calls failed: {this.failures}"


async def _serve(open_one: Callable[[], Any], begin: Callable[[], contextlib.AbstractContextManager[Any]]) -> float:
    """Return the microseconds of wall time for each request, without Django's handler, which takes ten times as long.

    As under ASGI, each request makes its own backend, and is a fresh request for this cache.
    """

    async def request(number: int) -> None:
        with begin():
            cache = open_one()
            assert await cache.aget("record")
            assert len(await cache.aget_many(BATCH)) == len(BATCH)
            assert await cache.aget("page")
            await cache.aset(f"visitor:{number}", RECORD)
            await cache.aincr("counter")
            cache.close()

    began = time.perf_counter()
    await asyncio.gather(*map(request, range(REQUESTS)))
    return (time.perf_counter() - began) / REQUESTS * 1e6
