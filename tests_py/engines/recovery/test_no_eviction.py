"""A full server that evicts nothing: batches stay within its limit, and removes still work."""

import random
import re

import pytest

from distributed_consistent_cache import CacheError
from support import outside
from support.rewriting_proxy import RewritingProxy

VALUE = random.Random(0).randbytes(2000)


@pytest.fixture(params=[None, pytest.param(outside.REDIS_6_2, marks=outside.needs("redis 6.2"))], ids=["new", "6.2"])
def site(start, size, request):
    return start(size, "--maxmemory-policy", "noeviction", executable=request.param)


def keys_of(site):
    return [set(keys) for keys in site.ask("KEYS", "dcc:row*")]


def rows(start, stop):
    return [f"row {number}" for number in range(start, stop)]


def test_batch_that_overwrites_a_key_adds_nothing_to_a_full_server(site, style):
    cache = site.connect(near=None)
    cache.put_many(dict.fromkeys(rows(0, 10), "old"))
    site.ask("CONFIG", "SET", "maxmemory", 1)
    with pytest.raises(CacheError, match="maxmemory"):
        style.run(style.of(cache).put_many(dict.fromkeys(rows(0, 100), VALUE)))
    assert cache.get_many(rows(0, 100)).keys() == set(rows(0, 10))
    assert all(len(keys) == 10 for keys in keys_of(site))


@pytest.mark.parametrize("ttl", [None, 600])
def test_full_server_replaces_a_value_of_similar_size_and_keeps_it_if_a_longer_one_fails(site, ttl):
    cache = site.connect(near=None)
    cache.put("session", VALUE, ttl=ttl)
    site.ask("CONFIG", "SET", "maxmemory", 1)
    assert cache.put("session", VALUE + b"one more visit", ttl=ttl)

    with pytest.raises(CacheError, match="no room"):
        cache.put("session", VALUE + VALUE[::-1], ttl=ttl)
    assert cache.get_value("session") == VALUE + b"one more visit"
    assert cache.wait_for_invalidations(60)
    assert cache.get_value("session") == VALUE + b"one more visit"
    assert all((left == -1) == (ttl is None) for left in site.ask("TTL", "dcc:session"))


def test_failed_put_on_a_full_server_deletes_a_computed_result(site):
    cache = site.connect(near=None)
    cache.get_or_compute("row", lambda: "old", ttl=600)
    site.ask("CONFIG", "SET", "maxmemory", 1)
    with pytest.raises(CacheError, match="no room"):
        cache.put("row", VALUE)
    assert not any(keys_of(site))


def test_batch_of_computations_adds_nothing_to_a_full_server(site, style):
    cache = site.connect()
    site.ask("CONFIG", "SET", "maxmemory", 1)
    before = site.ask("DBSIZE")

    def load(keys):
        # The background thread may take a lease.
        assert all(now <= then + 1 for now, then in zip(site.ask("DBSIZE"), before, strict=True))
        return dict.fromkeys(keys, 1)

    computed = style.run(style.of(cache).get_or_compute_many(rows(0, 100), style.function(load), ttl=60))
    assert computed == dict.fromkeys(rows(0, 100), 1)


def test_remove_works_on_a_full_server_and_adds_no_key(site, style):
    cache = site.connect(near=None)
    cache.put_many(dict.fromkeys(rows(0, 10), VALUE))
    before = keys_of(site)
    site.ask("CONFIG", "SET", "maxmemory", 1)
    remover = style.of(cache)
    assert [style.run(remover.remove(key)) for key in ("row 0", "row 0", "row 99")] == [True, False, False]
    assert style.run(remover.remove_many(rows(0, 100))) == 9
    assert (cache.get_many(rows(0, 100)), keys_of(site)) == ({}, before)


def test_result_is_not_stored_after_a_concurrent_remove_on_a_full_server(site):
    cache, writer = site.connect(), site.connect()
    writer.remove("row")

    def load():
        site.ask("CONFIG", "SET", "maxmemory", 1)
        writer.remove("row")
        site.ask("CONFIG", "SET", "maxmemory", 0)
        return "old"

    assert cache.get_or_compute("row", load, ttl=60) == "old"
    assert writer.get("row") == (None, -1)


class AlwaysFull(RewritingProxy):
    """Stands in for a server that answers every SET of a script with this error, even after a DEL."""

    def __init__(self, server, error):
        super().__init__(server, rb"(?!)", b"")
        self.prelude = (
            b"local real = redis local redis = setmetatable({}, {__index = real}) "
            b"function redis.pcall(name, ...) "
            b"if name == 'SET' then return {err = '%b'} end return real.pcall(name, ...) end "
            b"function redis.call(name, ...) "
            b"if name == 'SET' then error({err = '%b'}) end return real.call(name, ...) end\n"
        ) % (error, error)

    def forward(self, data):
        return re.sub(rb"(LOAD\r\n)\$(\d+)\r\n", self._with_prelude, data)

    def _with_prelude(self, match):
        return b"%b$%d\r\n%b" % (match[1], int(match[2]) + len(self.prelude), self.prelude)


@pytest.mark.parametrize(
    "error", [b"ERR Out of memory", b"ERR DB capacity quota exceeded"], ids=["dragonfly", "upstash"]
)
def test_remove_works_and_put_reports_no_room_on_a_full_dragonfly_or_upstash_server(start, error, connect):
    site = start(1)
    reader = site.connect(near=None)
    reader.put_many(dict.fromkeys(rows(0, 3), "old"))
    with AlwaysFull(site.servers[0], error) as proxy, connect(proxy.url) as cache:
        assert cache.remove("row 0")
        with pytest.raises(CacheError, match="no room"):
            cache.put("row 1", "new")
        with pytest.raises(CacheError, match="no room"):
            cache.incr("counter")
    assert list(reader.get_many(rows(0, 3))) == ["row 1", "row 2"]
