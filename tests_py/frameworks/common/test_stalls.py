"""A stall is not an outage: with default options, a backend's calls on stored values give plain Redis's results."""

import asyncio
import contextlib
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest.mock import ANY

import django
import pytest
from django.conf import settings
from django.core.cache.utils import make_template_fragment_key

from distributed_consistent_cache import NoLiveNodeError
from distributed_consistent_cache._backends import stalls as _stalls
from distributed_consistent_cache._core import _StallOps
from distributed_consistent_cache._drivers.sync_driver import SyncDriver
from distributed_consistent_cache.contrib import cachelib, dogpile
from distributed_consistent_cache.contrib.django import Cache
from distributed_consistent_cache.testing import failing
from support.connecting import TIMEOUT_SECONDS
from support.helpers import wait_until
from support.topologies import Cluster, Sentinels

# More than the journal keeps for a retry.
LARGE = random.Random(1).randbytes(40_000)


@pytest.fixture(autouse=True)
def _django():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


def django_backend(url, **options):
    return Cache(url, {"OPTIONS": {"unsigned": True, **options}})


BACKENDS = {
    "django": django_backend,
    "django-unguarded": partial(django_backend, guard_sets=False),
    "cachelib": partial(cachelib.Cache, unsigned=True),
    "cachelib-prefix": partial(cachelib.Cache, unsigned=True, key_prefix="site"),
    "cachelib-unguarded": partial(cachelib.Cache, unsigned=True, key_prefix="plain", guard_sets=False),
}
each_backend = pytest.mark.parametrize("backend", BACKENDS.values(), ids=BACKENDS)


@contextlib.contextmanager
def stalled(servers):
    for server in servers:
        server.stop()
    try:
        yield
    finally:
        for server in servers:
            server.resume()


@contextlib.contextmanager
def writes_paused(servers):
    for server in servers:
        server.ask("CLIENT", "PAUSE", 60_000, "WRITE")
    try:
        yield
    finally:
        for server in servers:
            server.ask("CLIENT", "UNPAUSE")


@contextlib.contextmanager
def restarting(servers):
    for server in servers:
        server.ask("SAVE")
    for server in servers:
        server.kill()
    # The client checks a connection before use only if it has been idle.
    time.sleep(0.05)
    try:
        yield
    finally:
        for server in servers:
            server.start(saved=True)


@pytest.fixture
def topology(request, start_server):
    """A URL, and the servers that have its data."""
    if request.param in {"single", "fleet", "fleet without majorities"}:
        servers = [start_server() for _ in range(1 if request.param == "single" else 3)]
        query = "?replicas=2&write_quorum=one" * ("without" in request.param)
        yield " ".join(server.url for server in servers) + query, servers
    else:
        with Cluster() if request.param == "cluster" else Sentinels() as group:
            yield group.url, group.primaries


def cases(url):
    """Yields a name, a backend, a call on a key that holds 7, its result, and the key's value afterwards."""
    cache = django_backend(url, near=None)
    is_fleet = " " in url
    # A fleet's delete does not wait for one replica's reply, so the journal's retry may find the key gone.
    deleted = ANY if is_fleet else True

    def awaited(method, *args):
        return asyncio.run(getattr(cache, f"a{method}")(*args))

    for style, call in (("sync", lambda method, *args: getattr(cache, method)(*args)), ("async", awaited)):
        yield f"{style}-get", cache, partial(call, "get"), 7, 7
        yield f"{style}-has", cache, partial(call, "has_key"), True, 7
        yield f"{style}-touch", cache, partial(call, "touch"), True, 7
        yield f"{style}-incr", cache, partial(call, "incr"), 8, 8
        yield f"{style}-delete", cache, partial(call, "delete"), deleted, None
        yield f"{style}-many", cache, lambda key, call=call: call("get_many", [key]).get(key), 7, 7
        yield f"{style}-set", cache, lambda key, call=call: call("set", key, LARGE), True, LARGE
        yield f"{style}-add", cache, lambda key, call=call: call("add", f"new-{key}", 1), True, 7
        yield f"{style}-default", cache, lambda key, call=call: call("get_or_set", key, 1), 7, 7
    yield "ttl", cache, lambda key: cache.ttl(key) > 0, True, 7
    yield "pattern", cache, cache.delete_pattern, deleted, None
    yield "lock", cache, lambda key: cache.lock(f"lock-{key}").acquire(blocking=False), True, 7

    for name in ("cachelib", "cachelib-prefix", "cachelib-unguarded"):
        store = BACKENDS[name](url, near=None)
        yield f"{name}-get", store, store.get, 7, 7
        yield f"{name}-many", store, store.get_many, [7], 7
        yield f"{name}-has", store, store.has, True, 7
        yield f"{name}-inc", store, store.inc, 8, 8
        yield f"{name}-set", store, partial(store.set, value=9), True, 9
        yield f"{name}-add", store, lambda key, store=store: store.add(f"new-{key}", 1), True, 7
        yield f"{name}-delete", store, store.delete, deleted, None


@pytest.mark.fault
@pytest.mark.parametrize(
    ("topology", "fault", "seconds"),
    [
        ("single", stalled, 1),
        ("single", restarting, 1),
        # With majorities, an `add` raises if a server that returns takes over from its decider.
        ("fleet without majorities", restarting, 1),
        *(
            (name, fault, 3)
            for name in ("single", "sentinel", "cluster", "fleet")
            for fault in (stalled, writes_paused)
        ),
    ],
    indirect=["topology"],
)
def test_calls_in_a_stall_have_their_usual_results(topology, fault, seconds):
    url, servers = topology
    calls = list(cases(url))
    # The early calls are sent to the silent server. The late ones find it marked down.
    phases = ("early", "late")
    expected = {}
    for name, cache, _, result, value in calls:
        for phase in phases:
            assert cache.add(f"{phase}-{name}", 7)
            expected[f"{phase}-{name}"] = (result, value)

    # The threads start before the stall. On a busy machine that takes seconds, which would make the stall an outage.
    starts = {phase: threading.Event() for phase in phases}

    def call_in(phase, call, key):
        assert starts[phase].wait(60)
        return call(key)

    running = {}
    with ThreadPoolExecutor(len(expected)) as pool:
        for phase in phases:
            for name, cache, call, _, _ in calls:
                running[f"{phase}-{name}"] = (cache, pool.submit(call_in, phase, call, f"{phase}-{name}"))

        with fault(servers):
            began = time.monotonic()
            for number, phase in enumerate(phases, 1):
                starts[phase].set()
                time.sleep(max(0, began + number * seconds / 2 - time.monotonic()))

    found = {key: (call.exception() or call.result(), cache.get(key)) for key, (cache, call) in running.items()}
    assert {key: outcome for key, outcome in found.items() if outcome != expected[key]} == {}


@pytest.mark.fault
@pytest.mark.parametrize("restart", range(12))
def test_add_waits_for_a_restart_that_a_read_notices_at_the_same_moment(start_server, restart):
    server = start_server()
    # Backends with the same options would share their connections. Only the first failure of each can race.
    backends = [cachelib.Cache(server.url, unsigned=True, near=None, default_ttl=600 + number) for number in range(32)]
    for number, backend in enumerate(backends):
        assert backend.add(f"old-{number}", 1)
    is_down = threading.Event()

    def when_down(call, *args):
        assert is_down.wait(60)
        return call(*args)

    adds = []
    with ThreadPoolExecutor(2 * len(backends)) as pool:
        for number, backend in enumerate(backends):
            adds.append(pool.submit(when_down, backend.add, f"new-{number}", 1))
            pool.submit(when_down, backend.get, f"old-{number}")

        with restarting([server]):
            is_down.set()
            time.sleep(0.15)

    assert [add.result() for add in adds] == [True] * len(backends)


@pytest.mark.fault
@pytest.mark.parametrize("topology", ["fleet"], indirect=True)
@pytest.mark.parametrize("fault", [stalled, writes_paused])
@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("is_counter", [False, True], ids=["number", "counter"])
def test_increment_counts_once_if_the_whole_fleet_stalls(topology, fault, replicas, is_counter):
    url, servers = topology
    cache = django_backend(url, near=None, replicas=replicas)
    keys = [f"key-{number}" for number in range(12)]
    for key in keys:
        assert cache.add(key, 7)
        if is_counter:
            assert cache.incr(key, 0) == 7

    with ThreadPoolExecutor(len(keys)) as pool, fault(servers):
        sums = [pool.submit(cache.incr, key) for key in keys]
        time.sleep(2)

    assert [call.exception() or call.result() for call in sums] == [8] * len(keys)
    assert cache.get_many(keys) == dict.fromkeys(keys, 8)


@pytest.mark.parametrize("topology", ["fleet"], indirect=True)
def test_counter_with_one_replica_keeps_counting_after_its_connections_are_killed(topology):
    url, servers = topology
    cache = django_backend(url, near=None, replicas=1, timeout=10)
    assert cache.add("key", 7)
    assert cache.incr("key") == 8

    for total in (9, 10, 11):
        for server in servers:
            server.ask("CLIENT", "KILL", "TYPE", "normal")
        # The client checks a connection before use only if it has been idle.
        time.sleep(0.05)

        assert cache.incr("key") == total


@pytest.mark.fault
def test_dogpile_reads_its_value_in_a_stall(start_server):
    server = start_server()
    backend = dogpile.Backend({"location": server.url, "near": None})
    backend.set_serialized("key", b"value")

    server.stop()
    threading.Timer(0.7, server.resume).start()
    assert backend.get_serialized("key") == b"value"


@pytest.mark.fault
@each_backend
def test_process_that_starts_in_a_stall_writes_and_loses_nothing(start_server, backend):
    server = start_server()
    assert backend(server.url, near=None).set("session", "ada")

    server.stop()
    threading.Timer(2.5, server.resume).start()
    # Other options make another client.
    cache = backend(server.url)
    assert cache.set("other", 1)
    assert cache.cache.wait_for_invalidations()
    assert (cache.get("session"), cache.get("other")) == ("ada", 1)


@pytest.mark.timing
@pytest.mark.parametrize("fault", [stalled, writes_paused, restarting])
def test_calls_to_a_silent_server_wait_five_seconds_in_total_and_not_each(start_server, fault):
    server = start_server()
    cache = django_backend(server.url, near=None)
    assert cache.add("key", 1)

    with fault([server]):
        began = time.monotonic()
        assert [cache.set("key", 2), cache.add("new", 1), cache.delete("key"), cache.get("key")] == [False] * 3 + [None]
        assert 4.5 < time.monotonic() - began < 7.5


@pytest.mark.timing
def test_pages_results_and_backends_with_a_timeout_or_ignore_exceptions_do_not_wait(start_server):
    server = start_server()
    cache = django_backend(server.url)
    store = BACKENDS["cachelib-prefix"](server.url)
    impatient = [
        django_backend(server.url, IGNORE_EXCEPTIONS=True),
        django_backend(server.url, SOCKET_TIMEOUT=0.1),
        cachelib.Cache(server.url, timeout=0.1),
    ]
    for backend in (cache, store, *impatient):
        wait_until(partial(backend.set, "up", 1))

    with stalled([server]):
        began = time.monotonic()
        assert cache.get_or_set("result", lambda: 8) == 8
        pages = [(cache, make_template_fragment_key("menu")), (store, "view//home")]
        for backend, key in pages + [(backend, "key") for backend in impatient]:
            assert (backend.get(key), backend.set(key, 1)) == (None, False)
        assert time.monotonic() - began < 3.5


@pytest.mark.timing
@each_backend
def test_calls_do_not_wait_for_a_server_that_the_backend_has_never_reached(start_server, backend):
    server = start_server()
    server.kill()

    began = time.monotonic()
    cache = backend(server.url, near=None)
    assert (cache.set("key", 2), cache.get("key"), cache.add("new", 1)) == (False, None, False)
    assert time.monotonic() - began < 2


@pytest.mark.timing
@pytest.mark.parametrize("backend", ["django", "cachelib-prefix"])
def test_waiting_read_returns_within_a_second_after_a_stall_ends(start_server, backend):
    server = start_server()
    cache = BACKENDS[backend](server.url, near=None)
    assert cache.set("key", 1)

    server.stop()
    threading.Timer(2, server.resume).start()
    began = time.monotonic()
    assert cache.get("key") == 1
    assert time.monotonic() - began < 2.8


@pytest.mark.timing
@pytest.mark.parametrize("topology", ["fleet"], indirect=True)
def test_one_second_stall_of_a_fleet_delays_a_read_by_less_than_two_seconds(topology):
    url, servers = topology
    cache = django_backend(url, near=None)
    assert cache.set("key", 1)

    waits = []
    # The stalls begin at different moments between two heartbeats.
    for step in range(5):
        time.sleep(2 + step / 5)
        with ThreadPoolExecutor(1) as pool, stalled(servers):
            began = time.monotonic()
            read = pool.submit(cache.get, "key")
            time.sleep(1)
        assert read.result() == 1
        waits.append(time.monotonic() - began)
    assert max(waits) < 1.8, waits


@each_backend
def test_set_after_a_failed_read_is_not_retried_but_any_other_is(start_server, backend):
    cache = backend(start_server().url, timeout=TIMEOUT_SECONDS)
    keys = ("single", "bulk", "unread")
    cache.set_many(dict.fromkeys(keys, 7))

    with failing(cache.cache):
        assert (cache.get("single"), cache.get("bulk")) == (None, None)
        assert not cache.set("single", 1)
        cache.set_many({"bulk": 1, "unread": 1})

    assert cache.cache.wait_for_invalidations(60)
    assert [cache.get(key) for key in keys] == [7, 7, 1]


@each_backend
@pytest.mark.parametrize("topology", ["single", "fleet"], indirect=True)
def test_delete_returns_false_once_an_earlier_failed_delete_of_the_key_has_been_retried(topology, backend):
    url, _ = topology
    cache = backend(url, timeout=TIMEOUT_SECONDS)
    assert cache.set("token", 7)
    assert cache.get("token") == 7

    with failing(cache.cache):
        assert (cache.delete("token"), cache.delete("absent")) == (False, False)
    assert cache.cache.wait_for_invalidations(60)

    assert cache.get("token") is None
    assert [cache.delete(key) for key in ("absent", "token")] == [False, False]


def test_set_after_a_failed_incr_is_not_retried(start_server):
    cache = django_backend(start_server().url, timeout=TIMEOUT_SECONDS)
    cache.set("version", 7)

    with failing(cache.cache):
        with pytest.raises(ValueError, match="not found"):
            cache.incr("version")
        cache.set("version", 1)
    assert cache.get("version") == 7


@each_backend
def test_set_after_a_read_that_failed_in_an_outage_does_not_overwrite_an_existing_value(
    start_server, backend, monkeypatch
):
    monkeypatch.setattr(_stalls, "_REACTION_US", 60_000_000)
    cache = backend(start_server().url)
    cache.set("version", 7)
    with failing(cache.cache):
        assert (cache.get("version"), cache.get("absent")) == (None, None)

    assert (cache.set("version", 1), cache.set("absent", 1)) == (False, True)
    assert cache.get("version") == 7
    assert cache.set("version", 8)


@pytest.mark.parametrize(("read", "method", "expected"), [("ttl", "ttl", None), ("get_many", "has_key", True)])
def test_server_that_fails_again_after_its_return_causes_no_false_miss(
    start_server, monkeypatch, read, method, expected
):
    cache = django_backend(start_server().url, near=None)
    cache.set("version", 7, None)
    usual_read = getattr(SyncDriver, read)
    outages = [failing(cache.cache), failing(cache.cache)]

    async def read_in_outage(*args, **options):
        with outages.pop() if outages else contextlib.nullcontext():
            return await usual_read(*args, **options)

    def first_read_in_outage(key, first_read=cache._read):
        with outages.pop():
            return first_read(key)

    monkeypatch.setattr(SyncDriver, read, read_in_outage)
    monkeypatch.setattr(cache, "_read", first_read_in_outage)
    assert getattr(cache, method)("version") is expected
    assert not outages


@pytest.mark.fault
def test_delete_that_is_cancelled_in_a_stall_still_arrives(start_server):
    server = start_server()
    cache = django_backend(server.url, near=None)
    assert asyncio.run(cache.aset("key", 1))

    with stalled([server]):
        wait_until(lambda: _StallOps.is_stalled(cache.cache, None))
        with pytest.raises(TimeoutError):
            asyncio.run(asyncio.wait_for(cache.adelete("key"), 0.1))
    assert cache.get("key") is None


def test_cachelib_raises_in_an_outage_if_asked_to(start_server):
    cache = cachelib.Cache(start_server().url, ignore_exceptions=False, timeout=TIMEOUT_SECONDS)
    assert cache.get("key") is None

    with failing(cache.cache):
        for call in (cache.get, cache.get_many, cache.has, cache.inc, cache.delete):
            with pytest.raises(NoLiveNodeError):
                call("key")
        assert cache.get("view//home") is None


@pytest.mark.fault
@pytest.mark.parametrize("topology", ["cluster", "fleet"], indirect=True)
def test_write_that_some_servers_have_taken_waits_for_the_others(topology):
    url, servers = topology
    is_fleet = " " in url
    cache = django_backend(url, **({"replicas": 3, "write_quorum": "majority"} if is_fleet else {}))
    keys = [f"key-{number}" for number in range(30)]
    wait_until(lambda: cache.set_many(dict.fromkeys(keys, 7)) == [])
    cache.failures.clear()

    with ThreadPoolExecutor(1) as pool, stalled(servers[1:]):
        call = pool.submit(partial(cache.delete_many, keys) if is_fleet else cache.clear)
        time.sleep(2.5)
        assert not call.done()

    assert (call.exception(), dict(cache.failures)) == (None, {})
    assert cache.get_many(keys) == {}


@pytest.mark.fault
@pytest.mark.parametrize("topology", ["single", "fleet"], indirect=True)
def test_async_get_waits_for_a_restart_that_no_other_call_has_noticed(topology):
    url, servers = topology
    cache = django_backend(url, near=None)
    assert cache.add("key", 7)

    with ThreadPoolExecutor(1) as pool, restarting(servers):
        # A new event loop opens its own connections, so the shared ones still look open.
        found = pool.submit(asyncio.run, cache.aget("key"))
        time.sleep(0.5)
    assert found.result() == 7


@pytest.mark.fault
@pytest.mark.parametrize("topology", ["single", "fleet"], indirect=True)
def test_lock_or_add_that_waits_longer_than_its_ttl_has_one_holder(topology):
    url, servers = topology
    cache = django_backend(url, near=None)

    def swap_from_miss():
        # Unlike its backend, the cache does not wait for servers that are marked down. It has written nothing then.
        for _ in range(200):
            with contextlib.suppress(NoLiveNodeError):
                return cache.cache.compare_and_put("swap", 1, -1, ttl=2.5)
            time.sleep(0.05)
        pytest.fail("the servers are still down")

    calls = {
        "add": partial(cache.add, "add", 1, 2.5),
        "async add": lambda: asyncio.run(cache.aadd("async-add", 1, 2.5)),
        "add after a miss": lambda: not cache.has_key("missed") and cache.add("missed", "token", 2.5),
        "swap from a miss": swap_from_miss,
        "lock": lambda: cache.lock("lock", timeout=2.5).acquire(blocking=False),
    }
    assert cache.add("connect", 1)

    with ThreadPoolExecutor(len(calls)) as pool, writes_paused(servers):
        running = {name: pool.submit(lambda call: (call(), call()), call) for name, call in calls.items()}
        time.sleep(3)
    assert {name: call.result() for name, call in running.items()} == dict.fromkeys(calls, (True, False))
