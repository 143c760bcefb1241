"""`from_url` opens each kind of cache with the same options."""

import asyncio

import pytest

from distributed_consistent_cache import AsyncCache, Cache, ValueTooLargeError
from support import outside, servers
from support.connecting import TIMEOUT_SECONDS, open_local, open_url

OPTIONS = {"signing_key": b"k" * 32, "prefix": "shop:", "replicas": 1, "node_capacity": "1MiB", "default_ttl": 60}


def test_memory_is_one_node_of_64_mib_unless_the_url_says_otherwise():
    with Cache.from_url("memory://", replicas=2, compression=None) as cache:
        assert len(cache.nodes()) == 1
        assert cache.set("fits", bytes(8 << 20))
        with pytest.raises(ValueTooLargeError):
            cache.set("too large", bytes(64 << 20))
    with Cache.from_url("memory://?nodes=3&replicas=2&default_ttl=55.5", **OPTIONS) as cache:
        cache.set("a", 1)
        assert (len(cache.nodes()), cache.replicas) == (3, 2)
        assert cache.ttl("a") <= 55.5


def test_async_cache_is_opened_by_awaiting():
    async def main():
        async with await AsyncCache.from_url("memory://") as cache:
            return await cache.set("a", 1), await cache.get_value("a")

    assert asyncio.run(main()) == (True, 1)


def assert_shared(url):
    with Cache.from_url(url, **OPTIONS) as one, Cache.from_url(url, **OPTIONS) as other:
        one.set("a", 1)
        assert other.get_value("a") == 1
        assert 0 < other.ttl("a") <= 60


@outside.needs("server")
def test_server_url_is_shared():
    server = servers.Server()
    try:
        assert_shared(f"{server.url}?socket_timeout={TIMEOUT_SECONDS}")
    finally:
        server.kill()


@outside.needs("server")
def test_local_url_is_shared():
    assert_shared(f"local://shop?memory=16MiB&timeout={TIMEOUT_SECONDS}")


@pytest.mark.parametrize(
    ("url", "options", "error", "message"),
    [
        (None, {}, TypeError, "url must be a str"),
        ("", {}, ValueError, "no scheme"),
        ('"memory://"', {}, ValueError, "Remove the quotes"),
        ("'local://shop'", {}, ValueError, "Remove the quotes"),
        ("${REDIS_URL}", {}, ValueError, "unexpanded.*os.environ"),
        ("local:", {}, ValueError, "needs a name"),
        ("memory://shop", {}, ValueError, "local://name"),
        ("memory://?size=1", {}, ValueError, "no option 'size'.*node_capacity"),
        ("memory://?nodes=many", {}, TypeError, "nodes"),
        ("local://", {}, ValueError, "needs a name"),
        ("memory://", {"sining_key": b""}, TypeError, "no option 'sining_key'"),
    ],
)
def test_bad_input_is_refused(url, options, error, message):
    with pytest.raises(error, match=message):
        Cache.from_url(url, **options)


@outside.needs("server")
def test_local_name_without_slashes_opens_the_same_cache_as_in_the_backends():
    with open_url("local:a?b%20") as one, open_local("a?b%20") as other:
        one.set("a", 1)
        assert other.get_value("a") == 1
