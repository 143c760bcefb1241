"""Writes without a timestamp beside entries of a clock that is ahead."""

import asyncio
import contextlib
import re
import time
from collections.abc import Callable, Iterator

import pytest

from distributed_consistent_cache import AsyncCache, Cache, CacheError
from support import servers
from support.connecting import Connect
from support.helpers import wait_until
from support.rewriting_proxy import RewritingProxy

SECOND = 1_000_000

# The seconds of a server's clock, with which its heartbeat reply begins.
TIME = re.compile(rb"(\*\d+\r\n\$10\r\n)(\d{10})")

BY_THE_CLOCK: dict[str, Callable[[Cache], object]] = {
    "put": lambda cache: cache.put("key", "new"),
    "long put": lambda cache: cache.put("key", "new" * 100_000),
    "put_many": lambda cache: cache.put_many({"key": "new"}),
    "add": lambda cache: cache.add("key", "new"),
    "remove": lambda cache: cache.remove("key"),
    "remove_many": lambda cache: cache.remove_many(["key"]),
    "awaited put": lambda cache: asyncio.run(AsyncCache(cache).put("key", "new")),
    "awaited put_many": lambda cache: asyncio.run(AsyncCache(cache).put_many({"key": "new"})),
    "awaited add": lambda cache: asyncio.run(AsyncCache(cache).add("key", "new")),
    "awaited remove": lambda cache: asyncio.run(AsyncCache(cache).remove("key")),
}


@pytest.fixture
def told_ahead() -> Iterator[Callable[[int], str]]:
    """Gives the URL of a new server, whose time is so many seconds ahead when its clients are told of it."""

    def start(seconds: int) -> str:
        server = servers.Server()
        stack.callback(server.kill)
        proxy = RewritingProxy(server, TIME, lambda said: b"%b%d" % (said[1], int(said[2]) + seconds))
        return stack.enter_context(proxy).url

    with contextlib.ExitStack() as stack:
        yield start


@pytest.mark.parametrize("verb", BY_THE_CLOCK)
def test_server_refuses_a_write_from_a_client_whose_clock_is_far_ahead(
    verb: str, told_ahead: Callable[[int], str], connect: Connect
) -> None:
    with connect(told_ahead(3600)) as cache:
        with pytest.raises(CacheError, match="its clock is more than 5 seconds behind"):
            BY_THE_CLOCK[verb](cache)
        assert cache.put("key", "still writable", 1)
        assert cache.put("key", "the user's timestamp is taken as it is", cache.now())
    with connect(told_ahead(3)) as cache:
        BY_THE_CLOCK[verb](cache)


def test_servers_with_wrong_clocks_are_reported(
    told_ahead: Callable[[int], str], caplog: pytest.LogCaptureFixture, connect: Connect
) -> None:
    urls = [told_ahead(seconds) for seconds in (-60, 0, 60)]
    with connect(urls) as cache:
        advice = {server.address: "".join(server.advice) for server in cache.servers()}
        assert "5 seconds behind" in advice[urls[0]]
        assert not advice[urls[1]]
        assert "5 seconds ahead" in advice[urls[2]]
        wait_until(lambda: advice[urls[0]] in caplog.text)
        assert cache.put("key", "by the middle one")


def test_write_without_a_timestamp_overwrites_a_value_dated_seconds_ahead(connect: Connect) -> None:
    server = servers.Server()
    for number in range(3):
        prefix = f"{number}:"
        with connect(server.url, prefix=prefix) as ahead:
            assert ahead.put_many(dict.fromkeys("abc", "old"), ahead.now() + (number + 1) * SECOND) == []
        # Each new one has seen nothing yet.
        with connect(server.url, prefix=prefix) as cache:
            assert cache.put("a", "new")
            assert cache.get("a")[0] == "new"
        with connect(server.url, prefix=prefix) as cache:
            assert cache.put_many({"b": "new"}) == []
            assert cache.get("b")[0] == "new"
        with connect(server.url, prefix=prefix) as cache:
            assert asyncio.run(AsyncCache(cache).put("c", "new"))
            assert cache.get("c")[0] == "new"


def test_an_entry_from_a_wrong_clock_can_be_replaced_and_removed(connect: Connect) -> None:
    server = servers.Server()
    with connect(server.url) as cache:
        ahead = cache.now() + 36 * 3600 * SECOND
        assert cache.put("key", "old", ahead)
        assert cache.put("key", "new")
        assert cache.get("key") == ("new", ahead + 1)
        assert cache.remove("key")
        assert cache.get("key") == (None, -1)


@pytest.mark.parametrize("seconds", [-60, 60])
def test_local_clock_breaks_the_tie_between_two_server_clocks(
    seconds: int, told_ahead: Callable[[int], str], connect: Connect
) -> None:
    with connect([told_ahead(seconds), told_ahead(0)]) as cache:
        assert abs(cache.now() / SECOND - time.time()) < 30


def test_a_clear_from_a_clock_far_ahead_does_not_block_later_writes(
    told_ahead: Callable[[int], str], connect: Connect
) -> None:
    with connect(told_ahead(3600)) as cache:
        assert cache.put("before", 1, time.time_ns() // 1000)
        cache.clear()
        assert cache.put("after", 2, time.time_ns() // 1000), "as a right clock stamps it"
        assert list(cache) == ["after"]


@pytest.mark.parametrize("is_awaited", [False, True])
def test_tags_and_namespaces_are_cleared_despite_generation_keys_from_the_future(
    connect: Connect, *, is_awaited: bool
) -> None:
    server = servers.Server()
    with connect(server.url) as cache:
        users = cache.namespace("users")
        users.clear()
        cache.clear_tag("news")
        for note in ("dcc:namespace:users", "dcc:tag:news"):
            assert cache.put(note, cache.get(note)[0], cache.now() + 60 * SECOND)
        users.put("ada", 1815)
        cache.get_or_compute("page", lambda: "old", ttl=60, tags=["news"])
        assert ("ada" in users, "page" in cache) == (True, True)
        if is_awaited:
            asyncio.run(AsyncCache(cache).namespace("users").clear())
            asyncio.run(AsyncCache(cache).clear_tag("news"))
        else:
            users.clear()
            cache.clear_tag("news")
        assert ("ada" in users, "page" in cache) == (False, False)


@pytest.mark.parametrize("timestamp", [None, 7])
def test_incr_does_not_continue_from_a_value_that_an_unseen_clear_removed(
    timestamp: int | None, connect: Connect
) -> None:
    server = servers.Server()
    with connect(server.url) as one, connect(server.url) as other:
        for _ in range(5):
            one.clear()
            assert other.put("visits", 100, timestamp)
            one.clear()
            assert other.incr("visits") == 1
