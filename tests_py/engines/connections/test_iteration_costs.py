"""Iteration on servers yields as it scans: its first keys cost the same at any size."""

import asyncio
import itertools
import re
import signal
import weakref

import pytest

from distributed_consistent_cache import AsyncCache, Cache
from support import topologies
from support.connecting import wait_until_live
from support.helpers import run_background_ticks, wait_until
from support.in_process import dccache

# More than the first step searches for nested caches.
KEYS = [f"row:{number}" for number in range(12_000)]


def calls(servers, command):
    stats = b"".join(server.ask("INFO", "commandstats") for server in servers)
    return sum(map(int, re.findall(rb"cmdstat_%b:calls=(\d+)" % command, stats)))


def reset(servers):
    for server in servers:
        server.ask("CONFIG", "RESETSTAT")


@pytest.fixture(params=[1, 3], ids=["single", "fleet"])
def servers(request, start_server):
    return [start_server() for _ in range(request.param)]


@pytest.fixture
def cache(servers, connect):
    cache = connect([server.url for server in servers], near=None)
    wait_until_live(cache)
    cache.put_many(dict.fromkeys(KEYS, 1))
    cache.sync()
    reset(servers)
    return cache


async def first_awaited(cache):
    async for key in AsyncCache(cache):
        return key
    return None


FIRST_KEY = {
    "iter": lambda cache: next(iter(cache)),
    "async for": lambda cache: asyncio.run(first_awaited(cache)),
    "popitem": lambda cache: cache.mapping().popitem()[0],
}


def test_first_key_takes_a_few_pages_and_few_reads(servers, cache):
    def cost(first_key):
        reset(servers)
        assert first_key(cache) in KEYS
        return calls(servers, b"scan"), calls(servers, b"getrange")

    for name, first_key in FIRST_KEY.items():
        # A fleet's background repair scans too, and can add to a count.
        pages, reads = min(cost(first_key) for _ in range(3))
        assert pages <= 4, name
        assert reads < 500, name


@pytest.mark.parametrize("servers", [1], indirect=True)
def test_popitem_does_not_scan_again_for_each_call(servers, cache, monkeypatch):
    monkeypatch.setattr("distributed_consistent_cache.mapping._POP_PAUSE_SECONDS_MAX", 600)
    mapping = cache.mapping()

    assert len({mapping.popitem()[0] for _ in range(100)}) == 100
    assert calls(servers, b"scan") < 20


def test_popitem_does_not_keep_its_mapping_alive():
    with Cache(nodes=1) as cache:
        cache.put_many({"first": 1, "second": 2})
        mapping = cache.mapping()
        mapping.popitem()

        reference = weakref.ref(mapping)
        del mapping
        assert reference() is None


@pytest.mark.parametrize("servers", [1], indirect=True)
def test_iteration_over_a_namespace_reads_no_other_keys(servers, cache):
    async def awaited_keys(name):
        return [key async for key in AsyncCache(cache).namespace(name)]

    for name in ("shop", "~shop", "shop[1]*\\?"):
        namespace = cache.namespace(name)
        namespace.put_many({"kept": 1, "deleted": 2})
        namespace.delete("deleted")
        reset(servers)

        assert list(namespace) == asyncio.run(awaited_keys(name)) == ["kept"]
        assert calls(servers, b"getrange") < 500


@pytest.mark.parametrize("is_on_server", [False, True], ids=["in-process", "server"])
def test_loop_that_adds_several_keys_for_each_key_ends(is_on_server, start_server, connect, stack):
    cache = (
        connect(start_server().url, near=None)
        if is_on_server
        else stack.enter_context(Cache(1, 1, node_capacity="64MiB"))
    )
    cache.put_many(dict.fromkeys(KEYS, 1))
    found = set()
    keys = iter(cache)

    while batch := list(itertools.islice(keys, 100)):
        found.update(batch)
        assert len(found) < 3 * len(KEYS)
        cache.put_many({f"{key}/{copy}": 1 for key in batch for copy in range(3)})
    assert found >= set(KEYS)


@pytest.mark.own_process
def test_signal_stops_an_iteration_that_finds_no_key(start_server, connect):
    server = start_server()
    connect(server.url, prefix="other:").put_many(dict.fromkeys(KEYS, 1))
    cache = connect(server.url)
    reset([server])

    def stop_after_the_first_page(*_):
        if calls([server], b"scan"):
            raise KeyboardInterrupt
        signal.setitimer(signal.ITIMER_REAL, 1e-4)

    previous = signal.signal(signal.SIGALRM, stop_after_the_first_page)
    try:
        signal.setitimer(signal.ITIMER_REAL, 1e-4)
        with pytest.raises(KeyboardInterrupt):
            next(iter(cache))
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
    assert calls([server], b"scan") < 12


def test_put_command_samples_a_large_cache_with_few_commands(start_server, connect):
    server = start_server()
    connect(server.url, prefix="dcc:").put_many(dict.fromkeys(KEYS, 1))
    reset([server])

    assert dccache("put", "banner", "closed today", "--server", server.url).returncode == 0
    assert calls([server], rb"\w+") < 600


@pytest.mark.parametrize("kind", ["single", "fleet", "cluster"])
def test_first_keys_leave_out_a_cache_with_a_longer_prefix(kind, start_server, connect, stack):
    if kind == "cluster":
        urls = topologies.shared_cluster().url
        stack.callback(topologies.shared_cluster().flush)
    else:
        urls = [start_server().url for _ in range(3 if kind == "fleet" else 1)]
    shop = connect(urls, prefix="shop")
    shop.put_many(dict.fromkeys(KEYS, 1))

    # The search for them finds each with its own page, so most are still unknown at the first keys.
    for number in range(6):
        nested = connect(urls, prefix=f"shop{number}")
        nested.put_many(dict.fromkeys(KEYS[:500], 2))
        run_background_ticks(nested)

    keys = iter(shop)
    first = list(itertools.islice(keys, 100))
    assert set(first) <= set(KEYS)
    assert sorted([*first, *keys]) == sorted(KEYS)


@pytest.mark.fault
def test_paused_iteration_finds_every_key_after_a_restart(start_server, connect):
    server = start_server()
    cache = connect(server.url)
    cache.put_many(dict.fromkeys(KEYS, 1))
    keys = iter(cache)
    first = list(itertools.islice(keys, len(KEYS) // 2))

    # The restarted server orders its keys differently, so the cursor means nothing there.
    server.ask("SAVE")
    server.process.kill()
    server.process.wait()
    server.start(saved=True)
    wait_until(lambda: run_background_ticks(cache) or len(cache.get_many(first)) == len(first))

    assert sorted([*first, *keys]) == sorted(KEYS)


@pytest.mark.fault
def test_paused_iteration_finds_every_key_after_a_fleet_has_grown(start_server, connect):
    cache = connect([start_server().url for _ in range(2)], replicas=1)
    cache.put_many(dict.fromkeys(KEYS[:4000], 1))
    keys = iter(cache)
    first = next(keys)

    cache.add_server(start_server().url)
    cache.sync()
    assert sorted([first, *keys]) == sorted(KEYS[:4000])
