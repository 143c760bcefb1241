"""A server with I/O threads can answer a PING before it pushes an earlier write, so a request sends it a second."""

import asyncio
import contextlib

import pytest

from distributed_consistent_cache import AsyncCache
from support import outside, topologies

from .links import LateLinks

WITHOUT_CONFIG = "user default on nopass ~* &* +@all -config"


@pytest.fixture(params=["valkey", "redis 8"])
def start(request, monkeypatch):
    """Starts a server that can have such threads, and returns the links to it."""
    if request.param == "redis 8":
        outside.require("redis 8")
        monkeypatch.setenv("DCC_SERVERS", outside.REDIS_8)

    def start_node(*lines):
        node = stack.enter_context(contextlib.closing(topologies.Node('save ""', *lines)))
        if request.param == "valkey" and b"used_active_time_main_thread" not in node.ask("INFO", "cpu"):
            pytest.skip("the server is not Valkey 9.1 or later")
        return stack.enter_context(LateLinks([node], node.url))

    with contextlib.ExitStack() as stack:
        yield start_node


@pytest.mark.parametrize("is_async", [False, True])
def test_request_sees_a_write_whose_push_follows_the_first_reply(start, connect, is_async):
    links = start("io-threads 2")
    writer = connect(links, near=None)
    reader = connect(links)
    links.answers_before_pushes = True

    def request():
        with reader.fresh():
            return reader.get_value("session"), reader.get_value("price")

    async def awaited_request():
        cache = AsyncCache(reader)
        with cache.fresh():
            return await cache.get_value("session"), await cache.get_value("price")

    writer.set("session", "ada")
    for price in range(20):
        writer.set("price", price)
        assert (asyncio.run(awaited_request()) if is_async else request()) == ("ada", price)


@pytest.mark.parametrize("lines", [(), (WITHOUT_CONFIG,)], ids=["with CONFIG", "without CONFIG"])
@pytest.mark.parametrize(("threads", "pings"), [(1, 1), (2, 2)])
def test_only_a_server_with_io_threads_gets_a_second_ping(start, connect, threads, pings, lines):
    links = start(f"io-threads {threads}", *lines)
    cache = connect(links)
    cache.put_many({"session": "ada", "price": 1})

    def request():
        with cache.fresh():
            assert (cache.get_value("session"), cache.get_value("price")) == ("ada", 1)

    assert links.cost(request) == (1, pings)
