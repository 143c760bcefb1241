"""The client sends each key to the primary that the servers name, with one round trip for a batch."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from distributed_consistent_cache import AsyncCache
from support.topologies import poll

KEYS = [
    *("plain", "{user}:1", "{user}:2", "a{b}c{d}", "{}", "{}x{y}", "{{x}}", "}{", "{", "}", "{x", "x}", "x}{y}"),
    *("ключ{тег}", "🔑", "a b", "a\r\nb", "a\0b", "{\0}", "*?[", "k" * 250),
]


def redirects(cluster):
    return sum(node.errors(code) for node in cluster.nodes for code in ("MOVED", "CROSSSLOT"))


@pytest.mark.parametrize("prefix", ["shop:", "{shop}:", "shop{", "{}:", "shop}:", "läden:"])
def test_slots_agree_with_cluster_keyslot(cluster, connect, prefix):
    cache, before = connect(cluster.url, prefix=prefix, near=None), redirects(cluster)
    for key in KEYS:
        slot = cluster.primaries[0].ask("CLUSTER", "KEYSLOT", prefix + key)
        assert cache.explain(key).partition == slot, key
        assert cache.get_or_compute(key, key.upper, ttl=60) == key.upper()
        assert cluster.owner(slot).ask("EXISTS", prefix + key) == 1, key
    assert sorted(cache) == sorted(KEYS)
    cache.clear()
    assert cache.get_many(KEYS) == {}
    assert redirects(cluster) == before


@pytest.fixture(params=["sync", "awaited"])
def get_many(request, cluster, connect):
    """A function that reads 100 keys, which are spread over all three shards."""
    cache, keys = connect(cluster.url, near=None), [f"key-{number}" for number in range(100)]
    cache.put_many(dict.fromkeys(keys, 1))
    with asyncio.Runner() as runner:
        async_cache = AsyncCache(cache)

        def read():
            found = cache.get_many(keys) if request.param == "sync" else runner.run(async_cache.get_many(keys))
            assert len(found) == len(keys)

        read()
        yield read


def test_get_many_gets_one_reply_from_each_shard(cluster, get_many):
    def socket_writes():
        return [int(node.info("stats")["total_writes_processed"]) for node in cluster.primaries]

    def writes_during(call):
        before = socket_writes()
        call()
        return [after - count for count, after in zip(before, socket_writes(), strict=True)]

    def fewest_writes_during(call):
        # Heartbeats add to some of the counts.
        return [min(counts) for counts in zip(*(writes_during(call) for _ in range(20)), strict=True)]

    assert fewest_writes_during(get_many) == [count + 1 for count in fewest_writes_during(lambda: None)]


@pytest.mark.fault
@pytest.mark.parametrize("running", range(3))
def test_get_many_asks_each_shard_without_waiting_for_the_others(cluster, get_many, running):
    node = cluster.primaries[running]

    def hits():
        return int(node.info("stats")["keyspace_hits"])

    before = hits()
    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as frozen:
        for other in set(cluster.primaries) - {node}:
            frozen.callback(other.resume)
            other.stop()
        call = pool.submit(get_many)
        poll(lambda: hits() >= before + 20, "the running shard to be read", seconds=15)
        assert not call.done()
    call.result()
