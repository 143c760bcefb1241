"""A task has its creator's misses without copying them."""

import asyncio
import random
import tracemalloc

import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache._base import misses
from distributed_consistent_cache._base.layered import LayeredTable
from support.seeds import seeds


@pytest.mark.parametrize("seed", seeds(20, everyday=3))
def test_each_table_is_a_dict_that_began_as_a_copy(seed):
    rng = random.Random(seed)
    pairs = [(LayeredTable(50), {})]
    for number in range(1, 3000):
        table, model = rng.choice([pairs[0], pairs[-1], rng.choice(pairs)])
        key = rng.randrange(50)
        if rng.random() < 0.1:
            pairs.append((LayeredTable(50, table), dict(model)))
        elif rng.random() < 0.4:
            assert table.pop(key) == model.pop(key, None)
        else:
            table.set(key, number)
            model[key] = number
        assert (table.get(key), table.size) == (model.get(key), len(model))

    assert all(table.entries() == model for table, model in pairs)


@pytest.mark.parametrize("has_heirs", [False, True])
def test_table_keeps_its_latest_entries_within_a_bound(has_heirs):
    table = LayeredTable(100)
    for key in range(1000):
        table.set(key, True)
        if has_heirs:
            LayeredTable(100, table)
    assert set(range(900, 1000)) <= table.entries().keys() <= set(range(790, 1000))


@pytest.mark.parametrize("shape", ["batch", "one by one", "nested"])
def test_tasks_that_fill_missed_keys_take_little_memory_each(shape):
    keys = [f"row:{number}" for number in range(1000)]

    async def fill(cache, key, done, is_nested):
        assert misses.missed_at(cache, (), key) is not None
        misses.forget_miss(cache, key)
        assert misses.missed_at(cache, (), key) is None

        if is_nested:
            misses.note_misses(cache, (), [key])
            await asyncio.create_task(fill(cache, key, done, is_nested=False))
        await done.wait()

    async def run(cache):
        done = asyncio.Event()
        tasks = []
        misses.note_misses(cache, (), [] if shape == "one by one" else keys)
        for key in keys:
            if shape == "one by one":
                misses.note_misses(cache, (), [key])
            tasks.append(asyncio.create_task(fill(cache, key, done, shape == "nested")))
            await asyncio.sleep(0)

        used, _ = tracemalloc.get_traced_memory()
        done.set()
        await asyncio.gather(*tasks)
        assert len(misses.misses_among(cache, (), keys)) == len(keys)
        return used

    with Cache(1) as cache:
        tracemalloc.start()
        try:
            assert asyncio.run(run(cache)) < 12_000 * len(keys)
        finally:
            tracemalloc.stop()
