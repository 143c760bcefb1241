"""Calls that reach every native subsystem. The tests run them in a child process, under unusual conditions."""

import asyncio
import random
import sys
import tempfile
import threading
from pathlib import Path

from distributed_consistent_cache import AsyncCache, Cache

OPTIONS = {"signing_key": "k" * 32, "timeout": 20}
TEXT = " ".join(map(str, random.Random(1).choices(range(500), k=300_000)))

# Python 3.14 keeps this much of each stack for its own overflow check.
RESERVED_KIB = 48 if sys.version_info >= (3, 14) else 0


def on_small_stack(work, *args, kib=32):
    """Run a function on a thread with this stack, or with the smallest one that the platform allows."""
    try:
        threading.stack_size((kib + RESERVED_KIB) * 1024)
    except ValueError:
        on_small_stack(work, *args, kib=kib + 4)
        return

    thread = threading.Thread(target=work, args=args)
    thread.start()
    thread.join()


def single_keys(cache):
    for length in (10, 500, 3_000, 12_000, 70_000, len(TEXT)):
        value = {"text": TEXT[:length], "nested": [[[(length,)]]]}
        assert cache.put("value", value, ttl=600)
        assert cache.get_value("value") == value

    assert "value" in cache
    assert cache.touch("value", 900)
    assert cache.ttl("value") > 600
    assert cache.replace("value", 1)
    assert cache.compare_and_put("value", 2, cache.get("value")[1])
    assert cache.compare_and_remove("value", cache.get("value")[1])
    assert cache.add("counter", 1)
    assert cache.incr("counter") == 2
    assert cache.pop("counter")[0] == 2


def many_keys(cache):
    items = {f"item:{number}": TEXT[number : number + 300] for number in range(1500)}
    cache.put_many(items)
    assert len(cache.get_many(items)) == len(items)
    assert set(cache) >= set(items)

    with tempfile.TemporaryDirectory() as folder:
        cache.save(Path(folder, "snapshot"))
        cache.restore(Path(folder, "snapshot"))

    cache.remove_many(items)


def computed(cache):
    @cache.memoize(ttl=600, tags=["tag"])
    def outer(argument):
        return cache.get_or_compute("inner", lambda: TEXT[:12_000], ttl=600)

    assert outer({"a": [1]}) == outer({"a": [1]}) == TEXT[:12_000]
    outer.invalidate({"a": [1]})
    cache.clear_tag("tag")
    assert cache.namespace("space").get_or_compute("key", list, ttl=600) == []
    assert cache.get_or_compute_many(["a"], dict.fromkeys, ttl=600) == {"a": None}


def reports(cache):
    cache.on_event(repr)
    for report in (cache.stats(), cache.gauges(), cache.metrics(), cache.explain("inner"), cache.sync()):
        assert repr(report)
    cache.serve().close()


def everything(cache):
    single_keys(cache)
    many_keys(cache)
    computed(cache)
    reports(cache)
    cache.clear(cache.now())
    cache.clear()


def blocking(url, compression="lz4"):
    with Cache.from_url(url, compression=compression, **OPTIONS) as cache:
        everything(cache)


def membership():
    with Cache(4, 2) as cache, tempfile.TemporaryDirectory() as folder:
        cache.on_event(repr)
        cache.put_many({str(number): number for number in range(5000)})
        cache.fail_node(0)
        cache.recover_node(0)
        cache.gossip()
        cache.add_node()
        cache.remove_node(1)
        assert repr(cache.advise())

        cache.save(Path(folder, "snapshot"))
        assert Cache.load(Path(folder, "snapshot")).get_value("7") == 7


def awaited(url):
    async def main():
        async with await AsyncCache.from_url(url, **OPTIONS) as cache:

            @cache.memoize(ttl=600, tags=["tag"])
            async def double(number):
                return 2 * number

            assert await double(2) == 4
            await cache.put("text", TEXT)
            assert await cache.get_value("text") == TEXT
            await cache.put_many({"a": 1, "b": 2})
            assert await cache.incr("a") == 2
            assert len(await cache.get_many(["a", "b"])) == 2
            await cache.remove_many(["a", "b"])
            await cache.clear()

    asyncio.run(main())
