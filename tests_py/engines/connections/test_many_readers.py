"""Many readers of large values get them, and their replies neither cost the connection nor evict entries."""

import asyncio
import contextlib
import random
import threading
import uuid

import pytest

from distributed_consistent_cache import AsyncCache
from support import topologies
from support.connecting import open_local, wait_until_live
from support.programs import run_in_new_interpreter

VALUE = random.Random(0).randbytes(600_000)
# The replies to so many reads of VALUE are several times a server's memory.
READERS = 200
MEMORY = 48 << 20


def counted(server, field):
    return int(dict(line.split(b":", 1) for line in server.ask("INFO", "stats").split() if b":" in line)[field])


@pytest.fixture
def start_small(start_server):
    """Starts a server that copies each reply into its own memory. Valkey 9 otherwise refers to a large value."""

    def start(*options):
        server = start_server("--maxmemory", str(MEMORY), *options)
        with contextlib.suppress(RuntimeError):
            server.ask("CONFIG", "SET", "min-string-size-avoid-copy-reply", "0")
        return server

    return start


@pytest.fixture(params=["single", "fleet", "local"])
def new_client(request, start_small, connect, stack):
    """Opens clients of one cache. Afterwards, no server may have evicted a key."""
    if request.param == "local":
        yield lambda **options: stack.enter_context(open_local("readers", MEMORY, **options))
        return

    servers = [start_small() for _ in range(3 if request.param == "fleet" else 1)]

    def new_client(**options):
        cache = connect([server.url for server in servers], **options)
        wait_until_live(cache)
        return cache

    yield new_client
    assert [counted(server, b"evicted_keys") for server in servers] == [0] * len(servers)


def gather(call, arguments):
    async def run():
        return await asyncio.gather(*map(call, arguments))

    return asyncio.run(run())


@pytest.mark.parametrize("knows_size", [False, True], ids=["new reader", "writer"])
def test_tasks_that_read_one_large_value_all_get_it_beside_small_reads(new_client, knows_size):
    writer = new_client(near=None)
    writer.put_many({"large": VALUE, "small": 1})
    reader = AsyncCache(writer if knows_size else new_client(near=None))
    expected = {"large": VALUE, "small": 1, "missing": None}

    async def is_right(key):
        return await reader.get_value(key) == expected[key]

    assert all(gather(is_right, list(expected) * READERS))


def test_tasks_that_read_different_large_values_all_get_them(new_client):
    values = {f"large {number}": VALUE[number:] for number in range(40)}
    writer = new_client(near=None)
    for key, value in values.items():
        writer.set(key, value)
    reader = AsyncCache(new_client(near=None))

    async def is_right(key):
        return await reader.get_value(key) == values[key]

    assert all(gather(is_right, list(values) * 3))


@pytest.mark.parametrize("small_keys", [1, 40], ids=["short", "long"])
def test_concurrent_bulk_reads_with_a_large_value_all_get_it(new_client, small_keys):
    values = {"large": VALUE} | {f"small {number}": number for number in range(small_keys)}
    new_client(near=None).put_many(values)
    reader = AsyncCache(new_client(near=None))

    async def is_right(_):
        return {key: value for key, (value, _) in (await reader.get_many(values)).items()} == values

    assert all(gather(is_right, range(READERS // 2)))


def test_concurrent_bulk_reads_get_a_large_value_after_reading_small_ones(new_client):
    small = {f"small {number}": number for number in range(40)}
    new_client(near=None).put_many(small | {"large": VALUE})
    reader = AsyncCache(new_client(near=None))
    reader.cache.get_many(small)

    async def is_right(_):
        found = await reader.get_many([*small, "large"])
        return {key: value for key, (value, _) in found.items()} == small | {"large": VALUE}

    assert all(gather(is_right, range(READERS // 2)))


@pytest.mark.parametrize("knows_size", [False, True], ids=["new reader", "writer"])
def test_concurrent_adds_leave_a_large_value_alone(new_client, knows_size):
    writer = new_client(near=None)
    # After some adds, the next ones are sent as `SET NX`.
    reader = AsyncCache(writer if knows_size else new_client(near=None))
    assert all(reader.cache.add(uuid.uuid4().hex, number) for number in range(10))
    writer.set("large", VALUE)

    assert gather(lambda number: reader.add("large", number), range(READERS)) == [False] * READERS
    assert writer.get_value("large") == VALUE


def test_one_of_many_concurrent_adds_of_a_large_value_wins(new_client):
    cache = AsyncCache(new_client(near=None))
    # A local cache keeps the keys of earlier tests.
    key = uuid.uuid4().hex
    added = gather(lambda number: cache.add(key, VALUE[number:100_000]), range(30))

    assert sum(added) == 1
    assert cache.cache.get_value(key) == VALUE[added.index(True) : 100_000]


def test_tasks_that_read_one_large_result_do_not_compute_it(new_client):
    new_client().get_or_compute("report", lambda: VALUE, ttl=600, tags=["reports"])
    reader = AsyncCache(new_client())

    async def is_right(_):
        return await reader.get_or_compute("report", bytes, ttl=600, tags=["reports"]) == VALUE

    assert all(gather(is_right, range(READERS)))


def test_threads_that_read_one_very_large_value_all_get_it(new_client, run_threads):
    value = random.randbytes(5_000_000)
    new_client(near=None).set("large", value)
    reader = new_client(near=None)
    start = threading.Barrier(16)
    results = []

    def read(_):
        start.wait()
        results.append(reader.get_value("large") == value)

    run_threads(16, read)
    assert results == [True] * 16


def test_greenlets_that_read_one_large_value_all_get_it(start_small, connect):
    server = start_small()
    connect(server.url, prefix="green:").set("large", VALUE)
    source = f"""
from gevent import monkey, spawn
monkey.patch_all()
from distributed_consistent_cache import Cache

with Cache.from_url({server.url!r}, prefix="green:", near=None, timeout=20) as cache:
    readers = [spawn(lambda: len(cache.get_value("large", b""))) for _ in range({READERS})]
    print({{reader.get() for reader in readers}})
"""
    assert run_in_new_interpreter(source).strip() == str({len(VALUE)})
    assert counted(server, b"evicted_keys") == 0


def test_large_values_on_several_shards_are_read_by_many_threads(connect, run_threads):
    cluster = topologies.shared_cluster()
    values = {f"large {number}": VALUE[number:] for number in range(24)}
    connect(cluster.url).put_many(values)
    reader = connect(cluster.url, near=None)
    results = []

    def read(number):
        # The shards come in another order in each thread.
        found = reader.get_many(random.Random(number).sample(list(values), len(values)))
        results.append({key: value for key, (value, _) in found.items()} == values)

    run_threads(6, read)
    cluster.flush()
    assert results == [True] * 6


def test_readers_get_values_despite_a_low_output_buffer_limit(start_small, connect):
    server = start_small("--client-output-buffer-limit", "normal", "1mb", "0", "0")
    values = {f"key {number}": VALUE[number:100_000] for number in range(READERS)}
    connect(server.url).put_many(values)
    reader = AsyncCache(connect(server.url, near=None))

    assert gather(reader.get_value, values) == list(values.values())


def test_waiting_readers_of_one_key_share_replies(start_small, connect):
    server = start_small()
    cache = connect(server.url, near=None)
    cache.set("large", VALUE)

    assert all(gather(AsyncCache(cache).contains, ["large"] * READERS))
    assert counted(server, b"total_net_output_bytes") < READERS * len(VALUE) / 8


def test_read_does_not_share_a_reply_from_before_it_began(new_client):
    writer = new_client(near=None)
    reader = AsyncCache(new_client(near=None))

    async def read_after(version):
        value = await reader.get_value("large")
        return value[0] >= version

    async def run():
        reads = []
        for version in range(20):
            # The reads of earlier versions are still waiting or under way.
            writer.set("large", (version, VALUE))
            reads += [asyncio.create_task(read_after(version)) for _ in range(5)]
            await asyncio.sleep(0)
            await asyncio.sleep(0)
        return await asyncio.gather(*reads)

    assert all(asyncio.run(run()))


def test_cancelled_readers_do_not_hold_up_the_others(start_small, connect):
    cache = connect(start_small().url, near=None)
    cache.set("large", VALUE)
    reader = AsyncCache(cache)

    async def run():
        reads = [asyncio.create_task(reader.contains("large")) for _ in range(60)]
        await asyncio.sleep(0)
        # A blocking call does not wait for the turns of this loop's tasks.
        assert cache.get_value("large") == VALUE
        for read in reads[:30]:
            read.cancel()
        return await asyncio.wait_for(asyncio.gather(*reads[30:]), 60)

    assert asyncio.run(run()) == [True] * 30


def test_values_near_the_first_limit_are_read_whole(start_server, connect):
    server = start_server()
    values = {f"key {size}": VALUE[:size] for size in range(4000, 4110)}
    connect(server.url).put_many(values)
    reader = AsyncCache(connect(server.url, near=None))

    keys = [key for key in values for _ in range(2)]
    assert gather(reader.get_value, keys) == [values[key] for key in keys]
