"""On a single server, no call takes more round trips than on the framework's own Redis backend.

The calls come from one context. A guarded set that has raced with another context's write takes up to three.
"""

import contextlib
import contextvars
import functools
import itertools
import random

import django
import flask
import flask_caching
import pytest
from django.conf import settings
from django.core.cache.backends.redis import RedisCache

from distributed_consistent_cache.contrib import cachelib
from distributed_consistent_cache.contrib.django import Cache
from faults.proxy import Proxy
from frameworks.transactions.differential import draw_call, outcome
from frameworks.transactions.guarded_reference import Row
from support.helpers import wait_until

# Background work can fall into one try.
TRIES = 3


class CountingProxy(Proxy):
    """Counts messages, except heartbeats, touches and the PINGs that go out beside a read."""

    count = 0

    def forward(self, piece):
        self.count += not any(word in piece for word in (b"\nTIME\r", b"\nPING\r", b"\nTOUCH\r"))
        return piece

    def round_trips(self, call, *args):
        before = self.count
        outcome(call, *args)
        return self.count - before


@pytest.fixture
def proxy(nodes):
    with CountingProxy(nodes[0].port) as proxy:
        proxy.url = f"redis://127.0.0.1:{proxy.port}"
        yield proxy


def least(count_calls):
    tries = [contextvars.Context().run(count_calls) for _ in range(TRIES)]
    return [min(counts) for counts in zip(*tries, strict=True)]


@pytest.mark.parametrize(("is_in_request", "near"), [(True, "1MiB"), (False, "1MiB"), (True, None)])
def test_django_calls_of_the_differential_test(proxy, options, is_in_request, near):
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()
    rng = random.Random(0)
    calls = [("clear",), *(draw_call(rng, may_clear=True) for _ in range(400))]
    # Django's backend cannot increment a `Row`. The `add` of an int is not guarded, so one of a text follows.
    calls = [[int(part) if isinstance(part, Row) else part for part in call] for call in calls]
    calls += [["get", "row"], ["add", "row", "text", None]]

    def count_calls(backend, request):
        counts = []
        for name, *args in calls:
            with request():
                counts.append(proxy.round_trips(getattr(backend, name), *args))
        return counts

    stock_backend = RedisCache(f"{proxy.url}/1", {})
    with contextlib.closing(stock_backend._cache.get_client().connection_pool):
        stock = count_calls(stock_backend, contextlib.nullcontext)

    backend = Cache(proxy.url, {"OPTIONS": options | {"near": near}})
    with backend.cache as cache:
        ours = least(lambda: count_calls(backend, cache.fresh if is_in_request else contextlib.nullcontext))

    assert [(call, own, limit) for call, own, limit in zip(calls, ours, stock, strict=True) if own > limit] == []


def test_set_many_of_missed_and_other_keys_keeps_the_rules_of_each(proxy, options):
    backend = cachelib.Cache(proxy.url, **options)
    attempts = []

    class Unpicklable:
        def __reduce__(self):
            attempts.append(self)
            raise ZeroDivisionError

    with backend.cache:
        assert backend.get_many("missed", "deleted", "broken") == [None] * 3
        contextvars.Context().run(backend.delete_many, "deleted", "other")
        assert backend.set_many({"missed": 1, "deleted": 1, "other": 1}) == ["missed", "other"]

        with pytest.raises(ZeroDivisionError):
            backend.set_many({"broken": Unpicklable(), "other": 2})
        assert backend.get_many("missed", "deleted", "other") == [1, None, 2]
        assert len(attempts) == 1


@pytest.mark.parametrize("near", ["1MiB", None])
def test_memoize_of_flask_caching(proxy, options, near):
    app = flask.Flask(__name__)
    numbers = itertools.count()

    def count_calls(extension):
        def double(number):
            return 2 * number

        double.__qualname__ += str(next(numbers))
        memoized = extension.memoize(60)(double)
        forget = functools.partial(extension.delete_memoized, memoized)

        counts = []
        for call in [(memoized, 1), (memoized, 1), (memoized, 1), (memoized, 2), (forget, 1), (memoized, 1), (forget,)]:
            with app.test_request_context():
                counts.append(proxy.round_trips(*call))
        return counts

    stock = flask_caching.Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": f"{proxy.url}/1"})
    limits = least(lambda: count_calls(stock))

    config = {
        "CACHE_TYPE": "distributed_consistent_cache.contrib.flask.cache",
        "CACHE_ARGS": [proxy.url],
        "CACHE_OPTIONS": options | {"near": near},
    }
    extension = flask_caching.Cache(app, config=config)
    with extension.cache.cache as cache:
        wait_until(lambda: near is None or cache.stats().near.hears_all)
        ours = least(lambda: count_calls(extension))

    if near is None:
        # A write must then read the generation key of the prefix first, so only the hits compare.
        ours = ours[1:3]
        limits = limits[1:3]
    assert all(own <= limit for own, limit in zip(ours, limits, strict=True)), (ours, limits)
