"""A full node evicts its least recently used entry.

In the process the order is exact, and `node_entries` limits a node by its number of entries. A server limits only its
bytes, evicts the oldest of a few sampled keys, and measures their age in whole seconds. So there the tests ask only
that entries in use outlive the others.
"""

import os
import random
import time
from collections import OrderedDict

import pytest

from distributed_consistent_cache import Cache

from .deployments import MISS


@pytest.mark.parametrize("nodes", [1, 3])
def test_get_saves_an_entry_from_eviction(nodes):
    with Cache(nodes=nodes, replicas=nodes, node_entries=3) as cache:
        for key in "abc":
            cache.put(key, key, 1)
        cache.get("a")
        cache.put("d", "d", 1)

        assert [key for key in "abcd" if cache.get(key) == MISS] == ["b"]


@pytest.mark.parametrize("nodes", [1, 3])
def test_cache_agrees_with_a_textbook_lru(nodes):
    model = OrderedDict()

    with Cache(nodes=nodes, replicas=nodes, node_entries=10) as cache:
        for timestamp in range(2000):
            key = f"key:{random.randrange(25)}"
            if random.random() < 0.5:
                assert cache.get(key) == model.get(key, MISS)
            else:
                assert cache.put(key, "value", timestamp)
                model[key] = ("value", timestamp)

            if key in model:
                model.move_to_end(key)
            if len(model) > 10:
                model.popitem(last=False)


def test_limit_by_entries_is_refused_on_servers(deployment):
    if deployment.is_on_servers:
        with pytest.raises(ValueError, match="node_entries"):
            deployment.open(nodes=2, replicas=2, node_entries=3)
    else:
        cache = deployment.open(nodes=2, replicas=2, node_entries=3)
        cache.put_many(dict.fromkeys("abcdef", "value"), 1)
        assert len(cache) == 3


def test_entries_in_use_outlive_the_others(deployment):
    # Without the near cache, each read reaches a server.
    options = {"near": None} if deployment.is_on_servers else {}
    cache = deployment.open(nodes=2, replicas=1, node_capacity="16MiB", **options)
    value = os.urandom(20_000)
    used = [f"used:{number}" for number in range(50)]
    unused = [f"unused:{number}" for number in range(800)]

    for key in used + unused:
        cache.put(key, value, 1)
    if deployment.is_on_servers:
        # The servers' LRU clocks must advance.
        time.sleep(1.2)

    for number in range(1000):
        cache.get(used[number % len(used)])
        cache.put(f"new:{number}", value, 1)

    assert len(cache.get_many(unused)) < 0.9 * len(unused)
    assert len(cache.get_many(used)) >= (0.9 if deployment.is_on_servers else 1) * len(used)
