"""No read in a request is older than the request, although every invalidation arrives late."""

import asyncio
import contextlib
import inspect
import random
import statistics
import time

import pytest

from distributed_consistent_cache import AsyncCache, Cache
from support import topologies
from support.helpers import wait_until

from .links import LateLinks

LARGE = random.Random(0).randbytes(40_000)
TAGS = ["a", "b", "c", "d"]
ROWS = {}


def row(key):
    return ROWS[key]


async def awaited_row(key):
    return ROWS[key]


async def result_of(call):
    return await call if inspect.isawaitable(call) else call


def cases(writer, reader):
    """By name: how to store the old value, how to read, how to write, and what must be read then."""
    is_async = isinstance(reader, AsyncCache)
    function = awaited_row if is_async else row
    memoized = reader.memoize(ttl=600)(function)
    writers_memoized = writer.memoize(ttl=600)(function)
    users = writer.namespace("users")

    def store(key):
        writer.set(key, 1)

    def nothing(key):
        pass

    def tagged(key):
        return reader.get_or_compute(key, lambda: row(key), ttl=600, tags=TAGS)

    def nested(key):
        return reader.get_or_compute(key, lambda: memoized(key), ttl=600)

    get = reader.get_value
    in_users = reader.namespace("users")
    return {
        "set": (store, get, lambda key: writer.set(key, 2), 2),
        "large": (lambda key: writer.set(key, LARGE), get, lambda key: writer.set(key, 2), 2),
        "add": (nothing, get, lambda key: writer.add(key, 2), 2),
        "incr": (store, get, writer.incr, 2),
        "delete": (store, reader.contains if is_async else reader.__contains__, writer.delete, False),
        "touch": (lambda key: writer.set(key, 1, 600), reader.ttl, lambda key: writer.touch(key, float("inf")), None),
        "put_many": (store, get, lambda key: writer.put_many({key: 2, "more": 2}), 2),
        "remove_many": (store, lambda key: reader.get_many([key, "none"]), lambda key: writer.remove_many([key]), {}),
        "tag": (nothing, tagged, lambda key: writer.clear_tag("d"), 2),
        "in namespace": (lambda key: users.set(key, 1), in_users.get_value, lambda key: users.set(key, 2), 2),
        "namespace": (lambda key: users.set(key, 1), lambda key: in_users.get_many([key]), lambda _: users.clear(), {}),
        "call": (nothing, memoized, writers_memoized.invalidate, 2),
        "function": (nothing, memoized, lambda key: writers_memoized.invalidate_all(), 2),
        "nested": (nothing, nested, writers_memoized.invalidate, 2),
        "clear": (store, get, lambda key: writer.clear(), None),
        "clear large": (lambda key: writer.set(key, LARGE), get, lambda key: writer.clear(), None),
        "clear results": (nothing, memoized, lambda key: writer.clear(), 2),
    }


async def check_each_write(writer, reader, *, is_first_read):
    for name, (prepare, read, write, expected) in cases(writer, reader).items():
        key = f"{name}:{is_first_read}"
        ROWS[key] = 1
        prepare(key)
        for _ in range(2):
            with reader.fresh():
                assert expected not in [await result_of(read(key)) for _ in range(4)], name

        ROWS[key] = 2
        await result_of(write(key))
        with reader.fresh():
            if not is_first_read:
                await result_of(reader.get("another key"))
            assert [await result_of(read(key)) for _ in range(2)] == [expected] * 2, name


@pytest.mark.parametrize("mode", ["sync", "async", "no_tracking", "no_near_cache"])
def test_request_sees_each_kind_of_write(links, connect, mode):
    is_async = mode == "async"
    links.has_tracking = mode != "no_tracking"
    writer = connect(links, near=None)
    reader = connect(links, near=None) if mode == "no_near_cache" else connect(links)

    for is_first_read in {"no_tracking": [False], "no_near_cache": [True]}.get(mode, [False, True]):
        asyncio.run(check_each_write(writer, AsyncCache(reader) if is_async else reader, is_first_read=is_first_read))


def test_read_outside_a_request_is_old_on_these_links(links, connect):
    writer = connect(links, near=None)
    reader = connect(links)

    def is_old():
        with reader.fresh():
            reader.get("count")
            reader.get("count")
        return writer.incr("count") != reader.get_value("count")

    wait_until(is_old)


@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
def test_hot_reads_take_one_call_and_no_read_takes_none(links, connect, is_async):
    cache = connect(links)
    reader = AsyncCache(cache) if is_async else cache
    memoized = cache.memoize(ttl=600)(awaited_row if is_async else row)
    keys = [f"key:{number}" for number in range(34)]
    ROWS.update(dict.fromkeys(keys, 1))
    cache.put_many(dict.fromkeys(keys, 1))
    cache.namespace("users").put_many(dict.fromkeys(keys, 1))
    reads = [reader.get_value, reader.namespace("users").get_value, memoized]

    async def request(reads):
        async with reader.fresh():
            assert all([await result_of(read(key)) == 1 for read in reads for key in keys])

    with asyncio.Runner() as runner:
        for _ in range(len(reads)):
            reads.append(reads.pop(0))
            calls, pings = links.cost(lambda: runner.run(request(reads)))
            # A namespace's generation key goes out with the first key, and may be on another server.
            assert 1 <= calls <= min(2, len(cache.servers()))
            assert pings <= len(cache.servers())

        assert links.cost(lambda: runner.run(request([]))) == (0, 0)
    assert links.cost(lambda: cache.get_many(keys)) == (0, 0)


@pytest.mark.timing(alone=True)
def test_outdated_hit_and_100_hot_reads_take_the_time_of_one_round_trip(servers, connect):
    latency = 0.05
    keys = [f"key:{number}" for number in range(100)]
    with LateLinks(*servers, latency=latency) as links, connect(links) as reader, connect(links, near=None) as writer:
        writer.put_many(dict.fromkeys(keys, 1))

        def request_seconds(number):
            reader.get_many(["first", *keys])
            writer.set("first", number)
            began = time.monotonic()
            with reader.fresh():
                assert reader.get_value("first") == number
                assert all(reader.get_value(key) == 1 for key in keys)
            return time.monotonic() - began

        assert latency <= min(map(request_seconds, range(6))) < 1.8 * latency


def test_without_tracking_a_request_reads_each_key_once(single, connect):
    single.has_tracking = False
    cache = connect(single)
    cache.set("key", 1)

    def request():
        with cache.fresh():
            assert [cache.get_value(key) for key in ["key", "missing"] * 10] == [1, None] * 10

    assert single.cost(request) == (2, 0)


def test_large_hot_value_is_not_fetched_again(single, connect):
    cache = connect(single)
    cache.set("page", LARGE)

    def fetches_value():
        single.calls.clear()
        with cache.fresh():
            assert cache.get_value("page") == LARGE
        return any(b"\r\nGET\r\n" in call for call in single.calls)

    # The late invalidation of the write may cancel the first fill.
    assert [fetches_value() for _ in range(5)][2:] == [False] * 3


def test_small_request_asks_only_the_owners_among_many_servers(connect):
    with contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(contextlib.closing(topologies.Node('save ""'))) for _ in range(9)]
        links = stack.enter_context(LateLinks(nodes, ",".join(node.url for node in nodes)))
        reader = stack.enter_context(connect(links))
        writer = stack.enter_context(connect(links, near=None))
        keys = [f"key:{number}" for number in range(50)]

        def request(keys):
            with reader.fresh():
                return {reader.get_value(key) for key in keys}

        def cost_after_a_pause(keys):
            time.sleep(1)
            # A request may return before a proxy has seen its PING, so the least count is too low.
            return links.cost(lambda: request(keys), pick=statistics.mode)

        for value in range(3):
            writer.put_many(dict.fromkeys(keys, value))
            assert request(keys) == {value}
        # Requests take the GIL from the proxies. Replicas then count as slow, and are left out until a quiet heartbeat.
        wait_until(lambda: cost_after_a_pause(keys[:1]) == (1, 3))
        assert links.cost(lambda: request(keys))[0] <= 3
        # If the listeners' heartbeats fall into a request, they serve as its barriers and save the third call.
        wait_until(lambda: links.cost(lambda: request(keys))[0] == 3)


def test_concurrent_requests_each_see_their_own_earlier_write(single, connect, run_threads):
    writer = connect(single, near=None)
    reader = AsyncCache(connect(single))

    async def requests(key):
        for number in range(10):
            writer.set(key, number)
            with reader.fresh():
                await reader.get("another key")
                in_thread = asyncio.to_thread(reader.cache.get_value, key)
                assert await asyncio.gather(reader.get_value(key), in_thread) == [number] * 2

    async def tasks(thread):
        await asyncio.gather(*(requests(f"{thread}:{task}") for task in range(4)))

    run_threads(3, lambda thread: asyncio.run(tasks(thread)))


@pytest.mark.timing
def test_request_reads_the_server_if_its_listener_is_silent(single, connect):
    writer = connect(single, near=None)
    reader = connect(single, timeout=0.5)
    assert reader.get_value("key") is None

    single.drops_pongs = True
    began = time.monotonic()
    for number in range(10):
        writer.set("key", number)
        with reader.fresh():
            assert [reader.get_value(key) for key in ("another key", "key")] == [None, number]
    assert time.monotonic() - began < 2


@pytest.mark.timing
def test_silent_server_leaves_results_but_no_stored_value(single, connect):
    cache = connect(single, timeout=0.5)
    memoized = cache.memoize(ttl=600)(row)
    ROWS["key"] = 1
    cache.set("session", 1)
    for _ in range(4):
        with cache.fresh():
            assert (cache.get_value("session"), memoized("key")) == (1, 1)

    ROWS["key"] = 2
    single.proxies[0].stalled = "requests"
    with cache.fresh():
        assert (memoized("key"), cache.get_value("session")) == (1, None)
    single.proxies[0].heal()


def test_blocks_nest_and_cover_only_their_own_cache(single, connect):
    first = connect(single)
    second = connect(single)

    def request_of_another_cache():
        with first.fresh():
            second.get("key")

    assert single.cost(request_of_another_cache) == (0, 0)

    first.set("key", 1)
    with second.fresh(), first.fresh():
        assert second.get_value("key") == 1
        first.set("key", 2)
        with second.namespace("any").fresh():
            assert second.get_value("key") == 2


def test_block_cannot_be_entered_twice_at_once():
    block = Cache(nodes=1).fresh()
    with block, pytest.raises(RuntimeError, match="already in use"):
        block.__enter__()


def test_requests_of_one_turn_of_an_event_loop_share_their_barrier(single, connect):
    cache = connect(single)
    cache.put("key", 1)
    reader = AsyncCache(cache)

    async def request():
        async with reader.fresh():
            assert await reader.get_value("key") == 1

    async def requests():
        await asyncio.gather(*(request() for _ in range(50)))

    def pings():
        single.pings.clear()
        runner.run(requests())
        return b"".join(single.pings).count(b"PING")

    with asyncio.Runner() as runner:
        # Background work sends some too.
        assert min(pings() for _ in range(5)) <= 2
