"""A backend's `get_many` reads what this process has key by key, with the results of the general path."""

import asyncio
import contextlib
import contextvars
import gc
import uuid

import django
import pytest
from django.conf import settings

from distributed_consistent_cache._backends import near_reads as _near_reads
from distributed_consistent_cache.contrib import cachelib
from distributed_consistent_cache.contrib.django import Cache
from support import servers
from support.connecting import TIMEOUT_SECONDS
from support.helpers import functions_called, wait_until
from support.isolation import own_backends


class Unreadable:
    def __reduce__(self):
        return int, ("no number",)


@pytest.fixture(params=["process", "server"])
def place(request):
    """The location and options of a new cache."""
    name = uuid.uuid4().hex
    if request.param == "process":
        return name, {}
    options = {"prefix": f"{name}:", "timeout": TIMEOUT_SECONDS, "unsigned": True, "near_adaptive": False}
    return servers.three()[0].url, options


@pytest.fixture(params=["django", "async django", "cachelib", "cachelib with a key prefix"])
def framework(request):
    return request.param


@pytest.fixture
def backend(framework, place):
    location, options = place
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()

    if "django" in framework:
        backend = Cache(location, {"OPTIONS": options})
    else:
        backend = cachelib.Cache(location, key_prefix="flask" if "prefix" in framework else None, **options)
    with backend.cache:
        yield backend


@pytest.fixture
def get_many(framework, backend):
    """Returns the values that are present, by key."""
    if framework == "django":
        return backend.get_many
    if framework == "async django":
        return lambda keys: asyncio.run(backend.aget_many(keys))
    return lambda keys: {key: value for key, value in zip(keys, backend.get_many(*keys), strict=True) if value}


@pytest.mark.parametrize("keys_max", [0, 32], ids=["general path", "key by key"])
def test_get_many_keeps_the_order_of_its_keys_and_omits_absent_and_unreadable_values(
    backend, get_many, monkeypatch, keys_max
):
    monkeypatch.setattr(_near_reads, "_KEYS_MAX", keys_max)
    backend.set_many({"hot": [1], "cold": 2, "unreadable": Unreadable(), "last": 3})
    for _ in range(3):
        assert get_many(["hot", "absent", "unreadable", "last"]) == {"hot": [1], "last": 3}

    found = get_many(["hot", "absent", "hot", "unreadable", "cold", "last"])
    assert list(found.items()) == [("hot", [1]), ("cold", 2), ("last", 3)]
    assert not backend.failures


@pytest.mark.parametrize("framework", ["django", "cachelib", "cachelib with a key prefix"])
def test_get_many_of_near_cache_hits_skips_the_general_path(backend, get_many):
    backend.set_many({"a": 1, "b": 2})
    general = {"run_sync", "find_path", "_NamespaceBase.__init__"}
    wait_until(lambda: general.isdisjoint(functions_called(lambda: get_many(["a", "b"]))))


@pytest.mark.parametrize("framework", ["django", "cachelib", "cachelib with a key prefix"])
@pytest.mark.parametrize(("reads_again", "expected"), [(False, None), (True, "new")])
def test_set_after_a_get_many_miss_loses_to_a_delete_unless_a_later_read_hits(backend, get_many, reads_again, expected):
    elsewhere = contextvars.Context().run
    backend.set("hot", 1)
    for _ in range(3):
        elsewhere(get_many, ["hot", "price"])

    assert get_many(["hot", "price"]) == {"hot": 1}
    elsewhere(backend.delete, "price")
    if reads_again:
        elsewhere(backend.set, "price", "other")
        for _ in range(3):
            elsewhere(get_many, ["price"])
        assert get_many(["price"]) == {"price": "other"}

    backend.set("price", "new")
    assert elsewhere(backend.get, "price") == expected


def test_new_backend_does_not_return_the_rejected_value_of_a_dropped_one():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()

    # Python soon gives a new cache the address of a dropped one.
    for _ in range(30):
        with contextlib.ExitStack() as stack, own_backends(stack):
            backend = Cache(uuid.uuid4().hex, {})
            assert backend.get("price") is None
            contextvars.Context().run(backend.delete, "price")
            backend.set("price", "outdated")
        del backend
        gc.collect()
