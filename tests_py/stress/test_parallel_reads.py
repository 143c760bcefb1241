"""Reads in parallel threads. The tests run on every Python, but only a free-threaded one reads a node in parallel."""

import asyncio
import gc
import os
import random
import sys
import sysconfig
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from distributed_consistent_cache import Cache, CacheError
from distributed_consistent_cache._backends.shared import Shared
from distributed_consistent_cache._base.context import context_variable
from support import outside, servers


@pytest.fixture(params=["memory", pytest.param("near", marks=outside.needs("server"))])
def cache(request, connect):
    if request.param == "memory":
        opened = Cache.from_url("memory://")
    else:
        opened = connect(servers.three()[0].url, prefix=f"parallel-{time.monotonic_ns()}:")
    with opened:
        yield opened


@pytest.mark.skipif(not sysconfig.get_config_var("Py_GIL_DISABLED"), reason="this Python always has a GIL")
def test_import_leaves_the_gil_off(run_program):
    assert "PYTHON_GIL" not in os.environ
    assert run_program("import sys, distributed_consistent_cache; print(sys._is_gil_enabled())") == "False\n"


@pytest.mark.parametrize(("capacity", "value_bytes"), [("64KiB", 400), ("8MiB", 40_000)])
def test_eviction_follows_the_exact_order_of_reads_across_threads(capacity, value_bytes):
    with Cache(nodes=1, node_capacity=capacity, gossip_interval=None) as cache, ExitStack() as stack:
        threads = [stack.enter_context(ThreadPoolExecutor(1)) for _ in range(3)]
        keys, value, chance = (
            [f"old:{number:02}" for number in range(60)],
            random.randbytes(value_bytes),
            random.Random(1),
        )
        cache.put_many(dict.fromkeys(keys, value))
        reads = keys + chance.choices(keys, k=200)
        for key in reads:
            assert chance.choice(threads).submit(cache.get, key).result()[0] == value
        assert cache.stats().hits == len(reads)
        oldest_first = list(dict.fromkeys(reversed(reads)))[::-1]
        for number in range(400):
            cache.put(f"new:{number}", value)
            if cache.stats().evictions:
                left = [key for key in oldest_first if key in cache]
                assert left == oldest_first[len(keys) - len(left) :]
                if not left:
                    break
        assert left == []


def test_every_parallel_hit_is_counted(cache, run_threads):
    double = cache.memoize(ttl=3600)(lambda number: 2 * number)
    cache.set("key", "value")
    assert (cache.get("key")[0], double(4)) == ("value", 8)
    before = cache.stats().hits
    run_threads(8, lambda _: [cache.get("key") for _ in range(5000)])
    assert cache.stats().hits - before == 40_000
    assert run_threads(8, lambda _: {double(4) for _ in range(5000)}) == [{8}] * 8
    assert (double.cache_info().hits, double.cache_info().misses) == (40_000, 1)


@pytest.mark.parametrize("length", [1, 1000, 20_000])
def test_parallel_readers_see_each_write_whole_and_at_once(cache, length, run_threads):
    written, is_done = [0], threading.Event()
    cache.put("key", (0, "0" * length), 1)

    def write():
        try:
            for version in range(1, 60):
                cache.put("key", (version, str(version) * length), version + 1)
                written[0] = version
                time.sleep(0.002)
        finally:
            is_done.set()

    def read():
        while not is_done.is_set():
            at_least = written[0]
            (version, text), timestamp = cache.get("key")
            assert version >= at_least
            assert (text, timestamp) == (str(version) * length, version + 1)
            if version % 8 == 0:
                time.sleep(0.001)

    run_threads(4, lambda thread: read() if thread else write())


def test_a_thousand_threads_compute_each_result_once(cache, run_threads):
    computed = []

    class Shop:
        @cache.memoize(ttl=3600)
        def page(self, number):
            computed.append(number)
            return {"number": number, "text": "x" * 1000}

    shop = Shop()
    # A lock makes the instance opaque, so it is keyed by identity.
    shop.lock = threading.Lock()
    results = run_threads(1000, lambda thread: {shop.page(thread % 10)["number"] for _ in range(10)})
    assert results == [{thread % 10} for thread in range(1000)]
    assert sorted(computed) == list(range(10))


def test_a_list_that_changes_during_put_is_stored_with_items_that_it_had(run_threads):
    items, is_done = [f"{place}:0" for place in range(8)], threading.Event()

    def change():
        while not is_done.is_set():
            place = random.randrange(8)
            items[place] = f"{place}:{random.randrange(10)}"

    def store():
        try:
            with Cache.from_url("memory://") as cache:
                for _ in range(3000):
                    cache.set("key", items)
                    assert "".join(item[0] for item in cache.get("key")[0]) == "01234567"
        finally:
            is_done.set()

    run_threads(2, lambda thread: change() if thread else store())


@pytest.mark.parametrize("length", [0, 81, 70_000])
def test_bytearrays_keep_their_identity_among_values_of_every_opcode(length):
    # Q is the opcode that a free-threaded build removes from a pickle. Here it is also in every argument.
    shared, many = bytearray(b"Q" * length), [f"Q{number}" for number in range(400)]
    others = [0x51, 0x5151, 0x515151, 0x5151515151, int("51" * 300, 16), 5.3e83, "Q" * 81, "Q" * 337, b"Q" * 337, {81}]
    value = [shared, *others, many, *many, bytearray(shared), *others, shared]
    with Cache.from_url("memory://") as cache:
        cache.set("key", value)
        found = cache.get("key")[0]
    assert found == value
    assert found[0] is found[-1]
    assert found[0] is not found[-2 - len(others)]


def test_a_short_bytearray_that_changes_during_put_is_stored_as_one_of_its_states(run_threads):
    states = [b"a" * 3000, b"b" * 3000, b"c" * 50, b"d" * 10_000]
    buffer, is_done = bytearray(states[0]), threading.Event()

    def change():
        while not is_done.is_set():
            buffer[:] = random.choice(states)

    def store():
        try:
            with Cache.from_url("memory://") as cache:
                for _ in range(500):
                    cache.set("key", {"buffer": buffer})
                    assert cache.get("key")[0]["buffer"] in states
        finally:
            is_done.set()

    run_threads(2, lambda thread: change() if thread else store())


def test_a_cache_that_threads_have_read_is_freed_by_the_next_collection(run_threads):
    held = [Cache.from_url("memory://")]
    run_threads(4, lambda _: [held[0].get("key") for _ in range(5000)])
    reference = weakref.ref(held.pop())
    gc.collect()
    assert reference() is None


def test_a_new_thread_is_outside_the_transaction_or_computation_that_started_it():
    variable = context_variable("test", default="outside")
    token = variable.set("inside")
    try:
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(variable.get).result() == "outside"
            assert pool.submit(lambda: (variable.set("own"), variable.get())[1]).result() == "own"
        assert asyncio.run(asyncio.to_thread(variable.get)) == "inside"
        assert variable.get() == "inside"
    finally:
        variable.reset(token)


def test_failures_of_a_framework_backend_are_all_counted(run_threads):
    shared = Shared("counted", {})
    run_threads(8, lambda _: [shared.record_failure(CacheError("down")) for _ in range(2000)])
    assert shared.failures == {"CacheError": 16_000}


@pytest.mark.skipif(sys.platform == "win32", reason="there is no fork here")
def test_a_child_can_read_and_write_after_a_fork_among_parallel_readers(run_program):
    program = """
        import os, signal, threading
        from distributed_consistent_cache import Cache

        cache, is_done = Cache.from_url("memory://"), threading.Event()
        page = cache.memoize()(lambda number: {"number": number})

        def read():
            while not is_done.is_set():
                assert page(1) == {"number": 1}

        readers = [threading.Thread(target=read) for _ in range(3)]
        for reader in readers:
            reader.start()
        codes = set()
        for number in range(2, 22):
            if (child := os.fork()) == 0:
                signal.alarm(30)
                os._exit([page(1), page(number), page(number)] != [{"number": n} for n in (1, number, number)])
            codes.add(os.waitpid(child, 0)[1])
        is_done.set()
        print(codes)
    """
    assert run_program(program) == "{0}\n"
