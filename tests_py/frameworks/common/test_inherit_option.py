"""The option `inherit` of the Django and Flask backends."""

import asyncio
import uuid

import pytest

SETTINGS = [({}, True), ({"inherit": False}, False), ({"INHERIT": "False"}, False), ({"inherit": "true"}, True)]


def django_backend(options):
    pytest.importorskip("django")
    from distributed_consistent_cache.contrib.django import Cache

    return Cache(uuid.uuid4().hex, {"OPTIONS": options})


def flask_backend(options):
    flask = pytest.importorskip("flask")
    pytest.importorskip("cachelib")
    from distributed_consistent_cache.contrib.flask import cache

    return cache(flask.Flask("shop"), {"CACHE_KEY_PREFIX": "shop"}, uuid.uuid4().hex, options)


@pytest.mark.parametrize(("options", "inherits"), SETTINGS)
def test_outer_get_or_set_is_invalidated_with_a_nested_one_only_if_inherit_is_on(options, inherits):
    backend = django_backend(options)
    backend.get_or_set("page", lambda: backend.get_or_set("price", lambda: 3))
    asyncio.run(backend.aget_or_set("awaited", lambda: backend.aget_or_set("price", lambda: 3)))

    backend.delete("price")
    assert backend.get_many(["page", "awaited"]) == ({} if inherits else {"page": 3, "awaited": 3})


@pytest.mark.parametrize("make_backend", [django_backend, flask_backend])
@pytest.mark.parametrize(("options", "inherits"), SETTINGS)
def test_memoized_functions_of_the_underlying_cache_follow_the_option(make_backend, options, inherits):
    cache = make_backend(options).cache
    page = cache.memoize(ttl=60)(lambda: cache.get_or_compute("price", lambda: 3, ttl=60))
    page()

    cache.set("price", 4)
    assert page() == (4 if inherits else 3)


def test_option_that_is_no_bool_is_refused():
    with pytest.raises(TypeError, match="inherit"):
        flask_backend({"inherit": "sometimes"})
