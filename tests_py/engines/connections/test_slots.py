"""Keys on servers with hash slots: they spread over the shards, are counted right, and can be filled behind a proxy."""

import asyncio
import binascii
import collections
import dataclasses
import io
import re
import threading

import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache.contrib.starlette._http import Request
from faults.proxy import Proxy
from support import servers, topologies


@dataclasses.dataclass
class Settings:
    flags: dict


def feed(user, options):
    return [user, options]


def released_key(user, options):
    """The key under which earlier releases store a result, and invalidate it."""
    return Cache.from_url("memory://").memoize(feed).key_for(user, options)


@pytest.fixture
def cluster():
    yield topologies.shared_cluster()
    topologies.shared_cluster().flush()


def last_braces(key):
    return found[1] if (found := re.match(rb".*\{(.*)\}", key)) else key


def first_braces(key):
    return found[1] if (found := re.match(rb"[^{]*\{([^}]+)\}", key)) else key


class ShardingProxy(Proxy):
    """Looks like a standalone server, and refuses a script whose keys have different slots by the rule `tag_of`."""

    REFUSAL = ("EVAL", "return redis.error_reply('CROSSSLOT Keys in request do not hash to the same slot')", 0)

    def __init__(self, server, tag_of):
        self.url, self._tag_of, self._connection, self.refusals = f"{server.url}-proxy", tag_of, threading.local(), 0
        super().__init__(server.socket, f"{server.socket}-proxy")

    def slot_of(self, key):
        return binascii.crc_hqx(self._tag_of(key), 0) % topologies.SLOTS

    def forward(self, piece):
        data, forwarded = getattr(self._connection, "rest", b"") + piece, b""
        while command := whole_command(data):
            data = data[len(servers.encode(command)) :]
            keys = command[3 : 3 + int(command[2])] if command[0].startswith(b"EVAL") else []
            is_refused = len(set(map(self.slot_of, keys))) > 1
            self.refusals += is_refused
            forwarded += servers.encode(self.REFUSAL if is_refused else command)
        self._connection.rest = data
        return forwarded


def whole_command(data):
    try:
        command = servers.read_reply(io.BytesIO(data))
    except ConnectionError:
        return None
    return command if data.startswith(servers.encode(command)) else None


@pytest.mark.parametrize("options", [{"language": "en"}, Settings({"dark": True}), '{"language": "en"}'], ids=repr)
def test_results_spread_over_the_shards_whatever_the_arguments(cluster, connect, options):
    memoized = connect(cluster.url).memoize(feed, ttl=600)
    for user in [*range(150)] * 2:
        assert memoized(user, options) == [user, options]
    assert memoized.cache_info() == (150, 150)
    assert min(node.ask("DBSIZE") for node in cluster.primaries) > 20


def test_braces_in_a_version_and_in_a_url_are_no_hash_tag(cluster, connect):
    assert "{" not in connect(cluster.url).memoize(feed, version={"schema": 2}).key_for(1, 2)
    scope = {"method": "GET", "path": "/feed", "query_string": b'filter={"a":1}&page=2', "headers": []}
    assert "{" not in Request(scope).key


def test_escaped_keys_differ_and_are_the_same_in_rust_and_python(cluster, connect):
    memoized = connect(cluster.url).memoize(feed)
    texts = ["{a}", r"\(a\)", r"\{a\}", r"\\(a\\)", "(a)", "{a", "a}", r"\(a", "{é}"]
    keys = [memoized.key_for(1, text) for text in texts]
    assert len(set(keys)) == len(texts)
    assert keys == [memoized._native_text((1, text), {}) for text in texts]


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("method", ["invalidate", "refresh"])
def test_invalidations_reach_the_key_of_earlier_releases(cluster, connect, method, is_async):
    async def async_feed(user, options):
        return feed(user, options)

    async_feed.__qualname__ = feed.__qualname__
    cache, options = connect(cluster.url), {"language": "en"}
    memoized = cache.memoize(async_feed if is_async else feed, ttl=600)
    run = asyncio.run if is_async else lambda result: result
    keys = [memoized.key_for(1, options), memoized._key_builder.text((1, options), {})]
    assert is_async or keys[1] == released_key(1, options)
    assert cache.put_many(dict.fromkeys(keys, "old")) == []
    assert run(memoized(1, options)) == "old"
    run(getattr(memoized, method)(1, options))
    assert (cache.get(keys[1]), run(memoized(1, options))) == ((None, -1), [1, options])


def test_keys_stay_as_released_on_a_server_without_slots(start_server, connect):
    assert connect(start_server().url).memoize(feed).key_for(1, {"a": 1}) == released_key(1, {"a": 1})


@pytest.mark.parametrize("tag_of", [first_braces, last_braces])
def test_results_are_cached_and_spread_behind_a_sharding_proxy(start_server, stack, connect, tag_of):
    server = start_server()
    proxy = stack.enter_context(ShardingProxy(server, tag_of))
    cache = connect(proxy.url, prefix="dcc:")
    memoized = cache.memoize(feed, ttl=600)
    options = {"price": {"below": 10}}
    # The usual lease of a key in one of these slots has a brace or a line break in its hash tag.
    hard = {binascii.crc_hqx(bytes([first, other]), 0) for first in b"{\n" for other in range(256)}
    users = [user for user in range(6000) if topologies.slot_of(f"dcc:{memoized.key_for(user, options)}") in hard]
    for user in users * 2:
        memoized(user, options)
    assert memoized.cache_info() == (len(users), len(users))
    assert len(users) > 20
    assert max(collections.Counter(map(proxy.slot_of, server.ask("KEYS", "*"))).values()) < 6
    # Only the check at the start: each lease was in the slot of its key.
    assert proxy.refusals == 1
    for key in ["{one}{two}", "{{nested}}", "{}{late}", "{open"]:
        assert [cache.get_or_compute(key, lambda value=value: value, ttl=600) for value in (1, 2)] == [1, 1]
        assert cache.remove(key)
        assert [cache.get_or_compute(key, lambda value=value: value, ttl=600) for value in (3, 4)] == [3, 3]


@pytest.mark.parametrize(("prefix", "count"), [("spread:", 24_000), ("{one}:", 8_000)])
def test_the_key_count_of_the_metrics_is_right_on_a_cluster(cluster, connect, prefix, count):
    cache = connect(cluster.url, prefix=prefix, near=None)
    assert cache.put_many({f"row:{number}": number for number in range(count)}) == []
    estimate = float(re.search(r"^dcc_keys(?:\{.*\})? (\S+)", cache.metrics(), re.MULTILINE)[1])
    assert estimate == pytest.approx(count, rel=0.15)
