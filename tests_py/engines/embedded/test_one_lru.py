"""With one thread and `replicas == nodes`, the cache is exactly one LRU, whichever node answers a read."""

import math
import random
from collections import OrderedDict

import pytest

from distributed_consistent_cache import Cache


class Lru:
    """Makes each call on a cache and on the textbook LRU, and compares the results."""

    def __init__(self, cache, size, make_value):
        self.cache = cache
        self.size = size
        self.make_value = make_value
        self.values = OrderedDict()

    def use(self, key):
        if key in self.values:
            self.values.move_to_end(key)
        return self.values.get(key)

    def store(self, key, value):
        self.values[key] = value
        self.values.move_to_end(key)
        if len(self.values) > self.size:
            self.values.popitem(last=False)

    def get(self, key, _):
        assert self.cache.get(key)[0] == self.use(key)

    def get_value(self, key, _):
        assert self.cache.get_value(key) == self.use(key)

    def get_from_all(self, key, _):
        assert self.cache.get(key, read_quorum="all")[0] == self.use(key)

    def get_many(self, _, keys):
        expected = {key: self.use(key) for key in keys if key in self.values}
        assert {key: value for key, (value, _) in self.cache.get_many(keys).items()} == expected

    def peek(self, key, _):
        assert (key in self.cache) == (self.cache.ttl(key) != -1) == (key in self.values)

    def put(self, key, _):
        self.store(key, self.make_value())
        assert self.cache.put(key, self.values[key])

    def put_with_ttl(self, key, _):
        self.store(key, self.make_value())
        assert self.cache.set(key, self.values[key], 3600)

    def put_through_last_owner(self, key, _):
        self.store(key, self.make_value())
        assert self.cache.node(self.cache.owners(key)[-1]).put(key, self.values[key], self.cache.now())

    def put_many(self, _, keys):
        rows = {key: self.make_value() for key in keys}
        self.cache.put_many(rows)
        for key, value in rows.items():
            self.store(key, value)

    def repeat_put(self, _, __):
        value = self.make_value()
        timestamp = self.cache.now()
        for key in ("repeated", "between", "repeated"):
            self.store(key, value)
            assert self.cache.put(key, value, timestamp)

    def add(self, key, _):
        value = self.make_value()
        assert self.cache.add(key, value) == (key not in self.values)
        if key not in self.values:
            self.store(key, value)

    def touch(self, key, _):
        assert self.cache.touch(key, math.inf) == (self.use(key) is not None)

    def get_or_compute(self, key, _):
        if self.use(key) is None:
            self.store(key, self.make_value())
        assert self.cache.get_or_compute(key, lambda: self.values[key], ttl=3600) == self.values[key]

    def remove(self, key, _):
        assert self.cache.delete(key) == (self.values.pop(key, None) is not None)

    def run(self, calls, rng, steps):
        keys = [f"row:{number}" for number in range(2 * self.size + 2)]
        nodes = [self.cache.node(node.id) for node in self.cache.nodes()]

        for step in range(steps):
            call = rng.choice(calls)
            call(self, rng.choice(keys), rng.sample(keys, 4))
            for node in nodes if step % self.size == 0 or self.size < 10 else ():
                held = {key for key in [*keys, "repeated", "between"] if node.get(key)[1] != -1}
                assert held == set(self.values), (step, call.__name__, node)


READS = [Lru.get, Lru.get_value, Lru.get_from_all, Lru.get_many, Lru.peek, Lru.get_or_compute]
WRITES = [Lru.put, Lru.put_with_ttl, Lru.put_through_last_owner, Lru.put_many, Lru.repeat_put, Lru.add, Lru.touch]
CALLS = [*READS, *READS, *WRITES, Lru.remove]


@pytest.mark.parametrize("gossip_interval", [None, 0.001])
@pytest.mark.parametrize("size", [1, 3, 50])
@pytest.mark.parametrize("nodes", [1, 2, 3, 5])
def test_every_node_holds_what_one_lru_would(nodes, size, gossip_interval):
    rng = random.Random(nodes * size)
    # With room for one entry, the repeated put follows its own eviction. Gossip can then leave a replica without it.
    may_miss_repeat = size == 1 and gossip_interval is not None
    calls = [call for call in CALLS if not (may_miss_repeat and call is Lru.repeat_put)]

    with Cache(nodes, nodes, node_entries=size, gossip_interval=gossip_interval) as cache:
        Lru(cache, size, rng.random).run(calls, rng, 1500)


def test_byte_limit_evicts_as_one_lru():
    rng = random.Random(1)
    with Cache(3, 3, "128KiB", compression=None) as cache:
        Lru(cache, 3, lambda: rng.randbytes(33_000)).run(CALLS, rng, 1000)


def test_remaining_nodes_are_one_lru_after_a_failure():
    rng = random.Random(1)
    with Cache(node_entries=5) as cache:
        lru = Lru(cache, 5, rng.random)
        lru.run(CALLS, rng, 200)
        cache.fail_node(1)
        for _ in range(200):
            rng.choice([Lru.get, Lru.put])(lru, f"row:{rng.randrange(12)}", None)
        cache.recover_node(1)
        lru.run(CALLS, rng, 200)


@pytest.mark.parametrize("nodes", [1, 3])
def test_large_batch_is_used_in_its_order(nodes):
    keys = [f"row:{number}" for number in range(1000)]
    with Cache(nodes, node_entries=100) as cache:
        cache.put_many(dict.fromkeys(keys, "compressible" * 100))

        assert set(cache) == set(keys[-100:])


@pytest.mark.parametrize("limit", [{"node_entries": 100}, {"node_capacity": "64KiB"}], ids=["entries", "bytes"])
def test_batch_that_overflows_a_sharded_cache_keeps_its_last_rows(limit):
    keys = [f"row:{number}" for number in range(4000)]
    with Cache(5, 3, **limit) as cache:
        cache.put_many(dict.fromkeys(keys, random.Random(0).randbytes(500)), 1)
        cache.sync()

        assert len(cache.get_many(keys[-80:])) == 80
        assert cache.get_many(keys[:-400]) == {}


def test_thousands_of_pending_reads_decide_the_next_eviction():
    keys = [f"row:{number}" for number in range(3000)]
    with Cache(node_entries=len(keys)) as cache:
        cache.put_many(dict.fromkeys(keys, 0), 1)
        cache.get_many(keys[:-1])
        cache.put("new", 0, 1)

        assert set(cache) == {*keys[:-1], "new"}
        assert cache.stats().evictions == 3
