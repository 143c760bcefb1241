"""The holder of a lock reads what the previous holder wrote, although every invalidation arrives late."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

import django
import pytest
from django.conf import settings

from distributed_consistent_cache import AsyncCache
from distributed_consistent_cache.contrib import cachelib, dogpile
from distributed_consistent_cache.contrib.django import Cache

from . import locked_counter

# A heartbeat can deliver the invalidation of one round by chance.
ROUNDS = 4


@pytest.fixture(autouse=True)
def _django():
    if not settings.configured:
        settings.configure(SECRET_KEY="of tests")
        django.setup()


def in_thread(function, *args):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args).result()


def test_each_kind_of_lock_makes_reads_current(links, connect, options):
    reader = connect(links)
    writer = connect(links, near=None)
    # The backends have clients of their own, so their locks protect the keys of another cache.
    others = options | {"near": None}
    backend = Cache(links.url, {"OPTIONS": others})
    store = cachelib.Cache(links.url, key_prefix="site", **others)
    region = dogpile.Backend({"location": links.url, **others})

    locks = {
        "add": lambda key: reader.add(key, 1),
        "add in a thread": lambda key: in_thread(reader.add, key, 1),
        "add in a task": lambda key: asyncio.run(AsyncCache(reader).add(key, 1)),
        "add in a namespace": lambda key: reader.namespace("locks").add(key, 1),
        "lock": lambda key: reader.lock(key, 60).acquire(),
        "lock in a task": lambda key: asyncio.run(AsyncCache(reader).lock(key, 60).acquire()),
        "compare_and_put": lambda key: reader.compare_and_put(key, 1, -1),
        "django add": lambda key: backend.add(key, 1),
        "django aadd": lambda key: asyncio.run(backend.aadd(key, 1)),
        "django nx": lambda key: backend.set(key, 1, nx=True),
        "django add after a miss": lambda key: backend.get(key) is None and backend.add(key, 1),
        "cachelib add": lambda key: store.add(key, 1),
        "dogpile": lambda key: region.get_mutex(key).acquire(),
        "django lock": lambda key: backend.lock(key).acquire(),
    }
    # A fleet has no raw client.
    with contextlib.suppress(NotImplementedError):
        raw_client = backend.client.get_client()
        locks["raw lock"] = lambda key: raw_client.lock(options["prefix"] + "raw:" + key, timeout=60).acquire()

    old_reads = []
    with backend.cache, store.cache, region.cache:
        for number, (name, take) in enumerate(list(locks.items()) * ROUNDS):
            reader.get_value("balance")
            writer.set("balance", number)
            assert take(f"lock-{number}"), name
            if reader.get_value("balance") != number:
                old_reads.append(name)
    assert old_reads == []


def test_lock_makes_reads_current_in_a_request_that_is_in_sync(single, connect):
    reader = connect(single)
    writer = connect(single, near=None)

    for number in range(ROUNDS):
        writer.set("cleared", 1)
        with reader.fresh():
            reader.get_many(["balance", "cleared"])
            writer.clear()
            writer.set("balance", number)
            assert reader.add("lock", 1)
            assert (reader.get_value("balance"), reader.get_value("cleared")) == (number, None)


def test_only_the_first_read_after_a_lock_takes_a_round_trip(single, connect):
    cache = connect(single)
    cache.set("balance", 1)

    def locked(reads):
        assert cache.add("lock", 1)
        for _ in range(reads):
            cache.get_value("balance")
        cache.delete("lock")

    without_reads = single.cost(lambda: locked(0))[0]
    assert single.cost(lambda: locked(10))[0] == without_reads + 1


@pytest.mark.fault
@pytest.mark.parametrize("kind", locked_counter.KINDS)
def test_no_update_is_lost_by_several_processes(start_server, kind):
    assert locked_counter.final_count(start_server().url, kind, 1_000) == 1_000
