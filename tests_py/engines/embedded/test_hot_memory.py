"""Hot values count in the capacity, cost no entry on a read, and are freed."""

import gc
import os
import random
import tracemalloc
import weakref

import pytest

from distributed_consistent_cache import Cache

CAPACITY = 4 << 20


class Row:
    on_delete = None

    def __del__(self):
        if self.on_delete is not None:
            self.on_delete()


def page(number):
    return f"{number}:" + "compressible " * 800


def test_decoded_values_stay_within_their_share_and_are_counted():
    with Cache(nodes=1, node_capacity=CAPACITY, gossip_interval=None) as cache:
        keys = [f"page:{number}" for number in range(300)]
        cache.put_many({key: page(key) for key in keys})
        before = cache.stats().bytes_used
        tracemalloc.start()
        try:
            for _ in range(6):
                for key in keys:
                    assert cache.get(key)[0] == page(key)
            held = tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()
        assert CAPACITY / 32 < held <= cache.stats().bytes_used - before <= CAPACITY / 16
        cache.clear()
        assert cache.stats().bytes_used < before


@pytest.mark.parametrize("scale", [1, 2], ids=["one shard", "two shards"])
def test_values_that_are_no_longer_read_give_way(scale):
    with Cache(nodes=1, node_capacity=scale * (64 << 20), gossip_interval=None) as cache:

        def share_of_hot(values, scans):
            cache.put_many(values)
            *_, earlier, later = ([cache.get_value(key) for key in values] for _ in range(scans))
            assert later == list(values.values())
            return sum(one is other for one, other in zip(earlier, later, strict=True)) / len(values)

        assert share_of_hot({f"old:{number}": ("x" * 900,) for number in range(scale * 1500)}, 10) > 0.95
        assert share_of_hot({f"new:{number}": page(number) for number in range(scale * 300)}, 30) > 0.95


def test_reads_of_a_full_cache_evict_nothing_and_later_writes_make_room():
    with Cache(nodes=1, node_capacity=CAPACITY, gossip_interval=None) as cache:
        cache.put_many({f"key:{number}": random.randbytes(2000) for number in range(3000)})
        cache.put("page", page(1))
        keys, evictions = list(cache), cache.stats().evictions
        for key in keys:
            assert all(cache.get(key)[1] >= 0 for _ in range(3))
        assert cache.stats().evictions == evictions
        for number in range(400):
            cache.put(f"new:{number}", random.randbytes(2000))
            assert cache.get("page")[0] == page(1)
            assert cache.stats().bytes_used <= CAPACITY
        assert cache.get("page")[0] is cache.get("page")[0]


def test_largest_value_still_fits_while_values_are_hot():
    with Cache(nodes=1, node_capacity="64KiB", gossip_interval=None, compression=None) as cache:
        for number in range(10):
            cache.put(f"key:{number}", ("x" * 600,))
            assert [cache.get(f"key:{number}")[0] for _ in range(4)] == [("x" * 600,)] * 4
        assert cache.put("large", bytes(48_000))
        assert cache.get("large")[0] == bytes(48_000)


def test_hot_hits_count_as_uses_and_as_hits():
    with Cache(nodes=1, node_capacity="256KiB", gossip_interval=None) as cache:
        function = cache.memoize(lambda number: f"result {number}", ttl=600)
        function(1)
        hits = cache.stats().hits
        for number in range(2000):
            assert function(1) == "result 1"
            cache.put(f"other:{number}", bytes(500))
        assert cache.stats().evictions > 1000
        assert (function.cache_info(), cache.stats().hits - hits) == ((2000, 1), 2000)


@pytest.mark.parametrize("end", [Cache.clear, Cache.close])
def test_shared_object_is_freed_and_may_use_the_cache_meanwhile(end):
    cache, seen = Cache(nodes=1, gossip_interval=None, copy=False), []
    cache.put("row", Row())
    cache.get("row")[0].on_delete = lambda: seen.append(cache.closed or cache.get("row", copy=False)[1] >= -1)
    assert not seen
    end(cache)
    assert seen == [True]


def test_cache_in_a_cycle_with_a_shared_object_is_collected():
    cache = Cache(nodes=1, gossip_interval=None, copy=False)
    cache.put("rows", [])
    cache.get("rows")[0].append(cache)
    assert cache.get("rows")[0] == [cache]
    gone = weakref.ref(cache)
    del cache
    gc.collect()
    assert gone() is None


def test_threads_never_read_a_result_from_before_their_invalidation(run_threads):
    cache, rows = Cache(nodes=3, node_capacity="256KiB"), [0] * 4

    @cache.memoize(ttl=60, ignore=["rows"])
    def load(number):
        return rows[number], page(number)[:900]

    def work(number):
        for version in range(1, 300):
            rows[number] = version
            load.invalidate(number)
            for other in [*range(4)] * 3:
                assert load(other)[0] == version or other != number

    with cache:
        run_threads(4, work)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forked_child_has_usable_hot_values(run_program):
    program = """
        import os, threading, warnings
        from distributed_consistent_cache import Cache

        warnings.simplefilter("ignore", DeprecationWarning)
        cache = Cache(nodes=1)
        function = cache.memoize(lambda number: str(number) * 600, ttl=60)

        def read():
            while True:
                function(1)

        threading.Thread(target=read, daemon=True).start()
        for _ in range(5):
            if (child := os.fork()) == 0:
                results = [function(2) for _ in range(12)]
                cache.clear()
                os._exit(results[-1] is not results[-2] or results[-1] != "2" * 600)
            print(os.waitpid(child, 0)[1], end="")
    """
    assert run_program(program).strip() == "00000"


class Measured:
    """Counts how often it is weighed, which each admission does once."""

    weighings = 0

    def __init__(self, text):
        self.text = text

    def __sizeof__(self):
        Measured.weighings += 1
        return super().__sizeof__()


def weighings_of(work):
    before = Measured.weighings
    work()
    return Measured.weighings - before


def test_objects_that_are_never_read_again_are_soon_no_longer_kept():
    with Cache(nodes=1, gossip_interval=None, copy=False) as cache:

        def write_and_read():
            for number in range(5000):
                cache.put("key", Measured(str(number)))
                assert cache.get_value("key").text == str(number)

        write_and_read()
        assert 0 < weighings_of(write_and_read) < 50

        # The last value is shared after all, once it is read often.
        reads = [cache.get_value("key") for _ in range(1000)]
        assert reads[-1] is reads[-2]


def test_lookups_of_small_values_pause_while_they_find_nothing():
    with Cache(nodes=1, gossip_interval=None, copy=False) as cache:
        cache.put_many({"small": {"id": 0}, "long": list(range(250, 550))})
        small = cache.get_value("small")
        long = cache.get_value("long")
        assert cache.get_value("small") is small

        for number in range(20_000):
            cache.put("read once", {"id": number})
            assert cache.get_value("read once") == {"id": number}
            if number % 1000 == 0 and cache.get_value("small") is not small:
                break
        else:
            pytest.fail("the lookups never paused")

        assert cache.get_value("long") is long
        reads = [cache.get_value("small") for _ in range(5000)]
        assert reads == [small] * len(reads)
        assert reads[-1] is small


def overflowing_scan(count, length):
    """Return how many of the values a later scan weighs, and how many it shares with the one before."""
    with Cache(nodes=1, node_capacity=CAPACITY, gossip_interval=None, copy=False) as cache:
        keys = [f"key:{number}" for number in range(count)]
        cache.put_many({key: Measured(key.ljust(length)) for key in keys})
        scans = []

        def scan():
            scans.append([cache.get_value(key) for key in keys])

        for _ in range(3):
            scan()
        weighings = weighings_of(scan)
        return weighings, sum(one is other for one, other in zip(scans[-1], scans[-2], strict=True))


def test_scan_that_overflows_the_hot_values_admits_few_objects():
    weighings, _ = overflowing_scan(15_000, length=10)
    assert weighings < 15_000 / 100


def test_scan_of_values_that_are_too_long_to_pause_shares_more_objects_than_it_admits():
    weighings, shared = overflowing_scan(4000, length=600)
    assert shared > max(4000 / 100, 2 * weighings)


@pytest.mark.parametrize("is_memoized", [False, True])
def test_compressed_value_that_was_kept_for_copies_becomes_shared(is_memoized):
    with Cache(nodes=1, gossip_interval=None, copy=False) as cache:
        for number in range(5000):
            cache.put("read once", [number, "x" * 500])
            cache.get("read once")

        function = cache.memoize(lambda: [page(1)], ttl=600)
        cache.put("page", [page(1)])
        reads = [function() if is_memoized else cache.get_value("page") for _ in range(3000)]
        assert reads[-1] is reads[-2]
        assert reads == [[page(1)]] * len(reads)


def test_shared_rows_are_counted_with_at_least_the_memory_that_they_hold():
    with Cache(nodes=1, node_capacity="64MiB", gossip_interval=None, copy=False) as cache:
        rows = [
            {"id": 2**40 + number, "name": f"é{number}", "tags": [number / 7, (b"x" * 9,)]} for number in range(3000)
        ]
        cache.put("rows", rows)
        before = cache.stats().bytes_used
        tracemalloc.start()
        try:
            assert cache.get_value("rows") is cache.get_value("rows")
            held = tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()
        assert held <= cache.stats().bytes_used - before < 2 * held
