"""Calls that a new user is likely to make either work, or fail with a message that leads to the fix."""

import asyncio
import gc
import weakref
from unittest import mock

import pytest

from distributed_consistent_cache import AsyncCache, Cache


@pytest.fixture
def cache():
    with Cache.from_url("memory://") as cache:
        yield cache


@pytest.mark.parametrize("url", ["redis://:secret@localhost", "memory://", ["redis://:secret@a", "redis://b"]])
def test_a_url_as_the_number_of_nodes_names_from_url_and_hides_the_password(url):
    with pytest.raises(TypeError, match=r"no cache was opened.*Cache\.from_url\(url\)") as raised:
        Cache(url)
    assert "secret" not in str(raised.value)


def test_a_pattern_for_clear_names_namespaces_and_deletes_nothing(cache):
    users, awaited = cache.namespace("users"), AsyncCache(cache)
    cache.set("user:1", "Ada")
    users.set("user:1", "Ada")
    for clear in (
        cache.clear,
        users.clear,
        lambda pattern: asyncio.run(awaited.clear(pattern)),
        lambda pattern: asyncio.run(awaited.namespace("users").clear(pattern)),
    ):
        with pytest.raises(TypeError, match=r"takes no pattern.*namespace") as raised:
            clear("user:*")
        assert "ttl" not in str(raised.value)
    assert cache.get_value("user:1") == users.get_value("user:1") == "Ada"


@pytest.mark.parametrize("name", ["delete", "get", "put", "get_or_compute", "clear_tag"])
@pytest.mark.parametrize(
    "view",
    [lambda cache: cache, AsyncCache, lambda cache: cache.namespace("users")],
    ids=["sync", "async", "namespace"],
)
def test_a_method_of_one_instance_can_be_patched(cache, view, name):
    target, other = view(cache), view(Cache(nodes=1))
    with mock.patch.object(target, name) as replaced:
        assert getattr(target, name) is replaced
        assert getattr(other, name) is not replaced
    assert getattr(target, name).__name__ == name


def test_an_option_cannot_be_set_as_an_attribute_except_on_a_subclass(cache):
    class Own(Cache):
        pass

    with pytest.raises(AttributeError, match="Pass options when you open it"):
        cache.default_ttl = 60
    own = Own(nodes=1)
    own.label = "mine"
    assert own.label == "mine"


def test_a_cache_that_its_replaced_method_refers_to_is_collected():
    cache = Cache(nodes=1)
    cache.delete = cache.remove
    reference = weakref.ref(cache)
    del cache
    gc.collect()
    assert reference() is None
