"""The Django site of the whole-request benchmark: its views, and a worker that serves them through WSGI.

Every view checks what the cache returns, and a failed check ends the benchmark. This module is also the URLconf.
"""

import importlib
import time
import warnings
from collections.abc import Callable
from typing import Any, Final
from wsgiref.util import setup_testing_defaults

from .values import record

RECORDS: Final = [(f"product:{number}", record(number)) for number in range(800)]
IMAGES: Final = {f"image:{number}": record(number) for number in range(20)}
FRAGMENTS: Final = {f"fragment:{number}": record(number) for number in range(50)}
TTL_SECONDS: Final = 3600
# An odd number, so that a visitor's next request reaches the other worker.
VISITORS: Final = 5

# These peers would otherwise import their client in the first request, which this cache does not pay for.
LAZY_IMPORTS: Final = {
    "django_redis.cache": ("django_redis.client",),
    "django_cachex.cache": ("redis", "django_cachex.adapters.redis_py"),
}

urlpatterns: Final[list[object]] = []


def store(cache: Any, _request: Any, _number: int) -> None:
    """Store what the other views expect."""
    images = {key: {**image, "revision": 0} for key, image in IMAGES.items()}
    assert not cache.set_many(dict(RECORDS) | images | FRAGMENTS, TTL_SECONDS)


def read(cache: Any, _request: Any, count: int) -> None:
    """Read this many different keys, one by one."""
    for key, value in RECORDS[:count]:
        assert cache.get(key) == value, f"{key} was lost"


def visit(cache: Any, request: Any, earlier_visits: int) -> None:
    """Read the session and 120 keys. The middleware then saves the session."""
    assert request.session.get("visits", 0) == earlier_visits, "the session is stale or lost"
    read(cache, request, 120)
    request.session["visits"] = earlier_visits + 1


def rewrite(cache: Any, request: Any, revision: int) -> None:
    """Read each image record, which the last request wrote, and write it again."""
    for key, image in IMAGES.items():
        found = cache.get(key)
        assert found["id"] == image["id"]
        assert found["revision"] == revision or request.META["bench.may_be_stale"], f"{key} is stale"
        cache.set(key, {**image, "revision": revision + 1}, TTL_SECONDS)


def edit(cache: Any, _request: Any, _number: int) -> None:
    """Delete the fragments one by one, as signal handlers do."""
    for key in FRAGMENTS:
        assert cache.delete(key), f"{key} was absent"


def refill(cache: Any, _request: Any, _number: int) -> None:
    """Store the fragments again after an edit."""
    assert not cache.get_many(list(FRAGMENTS)), "a fragment has survived its delete"
    assert not cache.set_many(FRAGMENTS, TTL_SECONDS)


def shop(cache: Any, request: Any, number: int, reads: int) -> None:
    """Count the visit as django-ratelimit does, and use memoized results. One of those is new in each request."""
    earlier_visits, visitor = divmod(number, VISITORS)
    assert request.session.get("visits", 0) == earlier_visits, "the session is stale or lost"
    request.session["visits"] = earlier_visits + 1

    visits = 1 if cache.add(f"rate:{visitor}", 1, TTL_SECONDS) else cache.incr(f"rate:{visitor}")
    assert visits == earlier_visits + 1, "the rate limit has lost a visit"

    for key, value in [*RECORDS[:reads], (f"search:{number}", record(number))]:
        assert cache.get_or_set(key, value.copy, TTL_SECONDS) == value, f"{key} is wrong"


VIEWS: Final[dict[str, Callable[..., None]]] = {
    view.__name__: view for view in (store, read, visit, rewrite, edit, refill, shop)
}


class Worker:
    """One process of the site. It has imported its backend, and connects in its first request."""

    def __init__(self, cache_settings: dict[str, Any], _number: int) -> None:
        from django.conf import settings
        from django.core.cache import cache
        from django.core.wsgi import get_wsgi_application
        from django.http import HttpResponse
        from django.urls import path

        def dispatch(request: Any, view: str, number: int, **options: int) -> Any:
            VIEWS[view](cache, request, number, **options)
            return HttpResponse("ok")

        settings.configure(
            SECRET_KEY="the secret key of a benchmark",
            ROOT_URLCONF=__name__,
            MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
            SESSION_ENGINE="django.contrib.sessions.backends.cache",
            CACHES={"default": cache_settings},
            DEBUG_PROPAGATE_EXCEPTIONS=True,
        )
        urlpatterns.append(path("<view>/<int:number>", dispatch))
        urlpatterns.append(path("<view>/<int:number>/<int:reads>", dispatch))

        backend = cache_settings["BACKEND"].rpartition(".")[0]
        for module in (backend, *LAZY_IMPORTS.get(backend, ())):
            importlib.import_module(module)

        # django-redis warns of its own calls.
        warnings.filterwarnings("ignore", ".* on sharded client should not specify client")

        self.application = get_wsgi_application()
        self.cache = cache
        # With tracking, django-cachex does not promise that a request sees the writes of the one before.
        self.may_be_stale = "tracking" in cache_settings["OPTIONS"]

    def serve(self, path: str, cookie: str = "") -> tuple[float, str]:
        """Serve a request. Returns its seconds, with the signals at both ends, and the visitor's new cookie."""
        environ = {"PATH_INFO": path, "HTTP_COOKIE": cookie, "bench.may_be_stale": self.may_be_stale}
        setup_testing_defaults(environ)

        began = time.perf_counter()
        response = self.application(environ, lambda _status, _headers: None)
        body = b"".join(response)
        response.close()
        seconds = time.perf_counter() - began

        assert body == b"ok", f"{path} returned status {response.status_code}"
        return seconds, "; ".join(f"{name}={morsel.value}" for name, morsel in response.cookies.items())

    def cpu_seconds(self) -> float:
        """Return the CPU time of all threads."""
        return time.process_time()

    def failures(self) -> object:
        """Return the errors that this project's backend has logged instead of raising."""
        return self.cache.failures or None
