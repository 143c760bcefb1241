"""Each call takes one round trip to a single server, and a fill two."""

import contextvars
import socket

import django
import pytest
from django.conf import settings

from distributed_consistent_cache import Cache
from distributed_consistent_cache.contrib.django import Cache as Backend
from support import servers
from support.connecting import TIMEOUT_SECONDS
from support.counting import NUMBERS, CountingProxy
from support.helpers import functions_called, wait_until
from support.styles import style_fixture  # noqa: F401 - a fixture


@pytest.fixture(scope="module")
def proxy():
    server = servers.Server()
    with CountingProxy(server) as proxy:
        yield proxy
    server.kill()


@pytest.fixture
def cache(proxy, connect):
    with connect(proxy.url, signing_key="a key for these tests", staleness=60) as cache:
        yield cache


def many(key):
    return [f"{key}:{number}" for number in range(50)]


# For each call: what the key holds before, the call, and its result.
CALLS = {
    "remove": (lambda cache, key: cache.put(key, 1), lambda cache, key: cache.remove(key), True),
    "remove a version": (lambda cache, key: cache.put(key, 1, 7), lambda cache, key: cache.remove(key), True),
    "remove nothing": (lambda cache, key: None, lambda cache, key: cache.remove(key), False),
    "add": (lambda cache, key: cache.remove(key), lambda cache, key: cache.add(key, 1), True),
    "add in vain": (lambda cache, key: cache.put(key, 1), lambda cache, key: cache.add(key, 2), False),
    "touch": (lambda cache, key: cache.put(key, 1), lambda cache, key: cache.touch(key, 60), True),
    "touch nothing": (lambda cache, key: None, lambda cache, key: cache.touch(key, 60), False),
    "incr": (lambda cache, key: cache.incr(key, 4), lambda cache, key: cache.incr(key), 5),
    "incr nothing": (lambda cache, key: None, lambda cache, key: cache.incr(key), 1),
    "clear_tags": (lambda cache, key: None, lambda cache, key: cache.clear_tags(many(key)), None),
    "remove_many": (
        lambda cache, key: cache.put_many(dict.fromkeys(many(key), 1)),
        lambda cache, key: cache.remove_many(many(key)),
        50,
    ),
    "remove_many with a timestamp": (
        lambda cache, key: cache.put_many(dict.fromkeys(many(key), 1), 1),
        lambda cache, key: cache.remove_many(many(key), 2),
        50,
    ),
}


@pytest.mark.parametrize("name", CALLS)
def test_call_takes_one_round_trip(proxy, cache, style, name):
    prepare, call, expected = CALLS[name]
    caller = style.of(cache)

    def check(key):
        assert style.run(call(caller, key)) == expected

    assert proxy.round_trips(check, lambda key: prepare(cache, key)) == 1


@pytest.mark.parametrize("before", ["nothing", "a tombstone", "a value"])
@pytest.mark.parametrize("kind", ["get_or_compute", "memoize", "namespace"])
def test_fill_takes_two_round_trips_and_a_hit_one(proxy, cache, style, kind, before):
    holder = cache.namespace("users") if kind == "namespace" else cache
    caller = style.of(cache).namespace("users") if kind == "namespace" else style.of(cache)
    compute = style.function(lambda key: key)
    memoized = cache.memoize(ttl=86_400)(compute)

    def fill(key):
        if kind == "memoize":
            assert style.run(memoized(key)) == key
        else:
            assert style.run(caller.get_or_compute(key, lambda: compute(key), ttl=86_400)) == key

    def prepare(key):
        if before != "nothing":
            fill(key)
        if before == "a tombstone":
            assert holder.remove(memoized.key_for(key) if kind == "memoize" else key)

    # The first fills create and extend a marker, which the next one then reads again.
    for key in "first", "second", "third":
        fill(f"{key}:{next(NUMBERS)}")
    assert proxy.round_trips(fill, prepare) == (1 if before == "a value" else 2)


@pytest.mark.parametrize("near", [True, False])
@pytest.mark.parametrize("ttl", [60, None, lambda value: 86_400], ids=["60", "none", "function"])
def test_fill_with_new_tags_takes_three_round_trips(proxy, style, ttl, near, connect):
    with connect(proxy.url, near="1MiB" if near else None) as cache:
        caller, keys = style.of(cache), []

        def fill(key):
            keys.append(key)
            assert style.run(caller.get_or_compute(key, lambda: 1, ttl=ttl, tags=many(key)[:10])) == 1

        assert proxy.round_trips(fill) == 3
        assert cache.get(keys[0])[0] == 1
        tag_ttl = cache.ttl(f"dcc:tag:{keys[0]}:9")
        assert tag_ttl is None if ttl is None else tag_ttl >= cache.ttl(keys[0])


DJANGO_CALLS = {
    "delete": (lambda cache, key: cache.set(key, {"a": 1}), lambda key: ("delete", key), True),
    "delete_many": (
        lambda cache, key: cache.set_many(dict.fromkeys(many(key))),
        lambda key: ("delete_many", many(key)),
        50,
    ),
    "add": (lambda cache, key: None, lambda key: ("add", key, 1), True),
    "add in vain": (lambda cache, key: cache.set(key, 1), lambda key: ("add", key, 2), False),
    "set after a miss": (lambda cache, key: (cache.delete(key), cache.get(key)), lambda key: ("set", key, 1), True),
    "add after a miss": (lambda cache, key: cache.get(key), lambda key: ("add", key, 1), True),
    "set_many after misses": (
        lambda cache, key: cache.get_many(many(key)),
        lambda key: ("set_many", dict.fromkeys(many(key), 1)),
        [],
    ),
    "touch": (lambda cache, key: cache.set(key, 1), lambda key: ("touch", key, 60), True),
    "incr": (lambda cache, key: cache.set(key, 1) and cache.incr(key), lambda key: ("incr", key), 3),
}


@pytest.mark.parametrize("name", DJANGO_CALLS)
def test_django_call_takes_one_round_trip(proxy, style, name):
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()
    prepare, arguments_for, expected = DJANGO_CALLS[name]
    backend = Backend(proxy.url, {"OPTIONS": {"prefix": f"django{next(NUMBERS)}:", "timeout": TIMEOUT_SECONDS}})

    def check(key):
        method, *arguments = arguments_for(key)
        assert style.run(getattr(backend, "a" * style.is_async + method)(*arguments)) == expected

    with backend.cache:
        assert proxy.round_trips(check, lambda key: prepare(backend, key)) == 1


@pytest.mark.parametrize("key", ["row", "django.contrib.sessions.cache1"])
def test_django_writes_and_misses_run_few_python_functions(proxy, key):
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()
    backend, results = (
        Backend(proxy.url, {"OPTIONS": {"prefix": f"django{next(NUMBERS)}:", "timeout": TIMEOUT_SECONDS}}),
        [],
    )
    calls = [("add", 1), ("set", 2), ("incr",), ("delete",), ("get_or_set", int), ("delete",)]

    def count(method, *arguments):
        return len(functions_called(lambda: results.append(getattr(backend, method)(key, *arguments))))

    # The tenants of another backend cost this one nothing.
    other = Backend(proxy.url, {"KEY_PREFIX": "tenant", "OPTIONS": {"timeout": TIMEOUT_SECONDS}})
    with backend.cache, other.cache:
        # As in a request, there are no misses or locks of earlier tests.
        rounds = contextvars.Context().run(lambda: [[count(*call) for call in calls] for _ in range(5)])
    assert results == [True, True, 3, True, 0, True] * 5
    *writes, miss, delete = map(min, zip(*rounds, strict=True))
    assert max(*writes, delete) <= 16
    # The sequence of a miss is in Python.
    assert miss <= 32


def test_lease_of_a_new_key_is_not_a_key_of_its_own(proxy, cache):
    with socket.socket(socket.AF_UNIX) as listener:
        listener.settimeout(20)
        listener.connect(proxy.server.socket)
        listener.sendall(b"HELLO 3\r\nCLIENT TRACKING ON BCAST\r\n")
        heard = b""
        while b"+OK" not in heard:
            heard += listener.recv(1 << 16)
        assert cache.get_or_compute("fresh", lambda: 1, ttl=60) == 1
        cache.put("the end", 1)
        while b"the end" not in heard:
            heard += listener.recv(1 << 16)
    assert b"dcc:fresh" in heard
    assert b"~fills" not in heard


@pytest.mark.parametrize("near", [None, "1MiB"])
def test_get_in_nested_namespaces_takes_one_round_trip(proxy, style, near):
    options = {
        "signing_key": "a key for these tests",
        "timeout": TIMEOUT_SECONDS,
        "staleness": 60,
        "prefix": f"nested-{near}:",
    }
    with Cache.connect(proxy.url, near=near, **options) as cache, Cache.connect(proxy.url, **options) as other:
        space, caller = cache, style.of(cache)
        for level in range(6):
            space, caller = space.namespace(f"level{level}"), caller.namespace(f"level{level}")

        def get(key):
            assert style.run(caller.get(key))[0] == 1

        assert proxy.round_trips(get, lambda key: space.put(key, 1)) == 1
        space.put("kept", 1)
        other.namespace("level0").namespace("level1").clear()
        wait_until(lambda: style.run(caller.get("kept", "gone")) == ("gone", -1))
