"""While nothing is evicted, a cache is a dictionary of the newest version of each key, whatever the nodes go through.

At most R - 1 nodes are down at once: so many failures may cost no acknowledged write.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from distributed_consistent_cache import Cache
from support.dictionary_model import CALLS, KEYS, VALUES, Model, Step, compare, take
from support.seeds import seeds

# Timestamps of all units meet here on purpose.


@dataclass
class Cluster(Model):
    """What must be known, and who is down."""

    replicas: int = 1
    nodes: set[int] = field(default_factory=set)
    down: set[int] = field(default_factory=set)
    # Nodes that were down when they were removed: until the next sync, copies are missing for them.
    missed: int = 0

    def may_fail(self, node: int) -> bool:
        return node in self.down or len(self.down) + self.missed + 1 < self.replicas


nodes = st.integers(0, 9)
step = st.one_of(
    *CALLS,
    st.tuples(st.just("fail"), nodes, st.booleans()),
    st.tuples(st.just("recover"), nodes),
    st.tuples(st.just("add")),
    st.tuples(st.just("leave"), nodes),
    st.tuples(st.just("gossip")),
    st.tuples(st.just("sync")),
)
# Short stories shrink well, long ones go far.
steps = st.one_of(st.lists(step), st.lists(step, min_size=25, max_size=80))


def random_step(random: Random, timestamp: int) -> Step:
    """One step of a long life: mostly writes, around a time that goes on."""
    time = max(0, timestamp + random.randint(-20, 5))
    key, node = random.choice(KEYS), random.randrange(10)
    choices: dict[str, tuple[int, Step]] = {
        "put": (30, ("put", key, random.randrange(len(VALUES)), time)),
        "remove": (10, ("remove", key, time)),
        "get": (10, ("get", key)),
        "fail": (3, ("fail", node, random.random() < 0.5)),
        "recover": (3, ("recover", node)),
        "add": (1, ("add",)),
        "leave": (1, ("leave", node)),
        "gossip": (5, ("gossip",)),
        "sync": (1, ("sync",)),
    }
    return random.choices([step for _, step in choices.values()], [weight for weight, _ in choices.values()])[0]


def change_nodes(cache: Cache, model: Cluster, step: Step) -> None:
    """Let a node go or come, as far as the promise covers it."""
    match step:
        case ("fail", int(number), bool(lose_memory)):
            node = sorted(model.nodes)[number % len(model.nodes)]
            if model.may_fail(node):
                cache.fail_node(node, lose_memory)
                model.down.add(node)
        case ("recover", int(number)):
            node = sorted(model.nodes)[number % len(model.nodes)]
            cache.recover_node(node)
            model.down.discard(node)
        case ("add",) if len(model.nodes) < 10:
            node = cache.add_node()
            assert node not in model.nodes
            model.nodes.add(node)
        case ("leave", int(number)) if len(model.nodes) > max(model.replicas, 1 + len(model.down)):
            node = sorted(model.nodes)[number % len(model.nodes)]
            cache.remove_node(node)
            model.nodes.remove(node)
            if node in model.down:
                model.down.remove(node)
                model.missed += 1
        case ("gossip",):
            cache.gossip()
        case ("sync",):
            assert cache.sync().converged
            model.missed = 0


def compare_nodes(cache: Cache, model: Cluster) -> None:
    """Every kind of read agrees with the model, and no node exceeds its capacity."""
    compare(cache, model)
    assert {node.id for node in cache.nodes()} == model.nodes
    assert {node.id for node in cache.nodes() if node.state != "live"} == model.down
    for node in cache.nodes():
        assert node.bytes_used <= node.bytes_max
        assert node.evictions == 0


def compare_copies(cache: Cache, model: Cluster) -> None:
    """After a sync each live owner has each key, and there are as many owners as there can be."""
    for key in KEYS:
        owners = cache.owners(key)
        assert len(set(owners)) == len(owners) == min(model.replicas, len(model.nodes - model.down))
        for owner in owners:
            assert cache.node(owner).get(key) == model.get(key), f"{key} on node {owner}"


def live_through(steps: Iterable[Step], start: int, replicas: int) -> None:
    """Take every step on a cache and on a dictionary, then let everyone return."""
    cache = Cache(start, replicas, node_capacity="256KiB", gossip_interval=None)
    model = Cluster(replicas=replicas, nodes=set(range(start)))
    for step in steps:
        take(cache, model, step)
        change_nodes(cache, model, step)
    compare_nodes(cache, model)
    assert cache.sync().converged
    compare_copies(cache, model)
    for node in sorted(model.down):
        cache.recover_node(node)
        model.down.remove(node)
        compare_nodes(cache, model)
    assert cache.sync().converged
    compare_copies(cache, model)
    cache.close()


@pytest.mark.slow
@settings(max_examples=150, suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large])
@given(data=st.data(), start=st.integers(1, 8), steps=steps)
def test_any_writes_and_any_failures_agree_with_a_dictionary(
    data: st.DataObject, start: int, steps: list[Step]
) -> None:
    live_through(steps, start, data.draw(st.integers(1, start), label="replicas"))


@pytest.mark.parametrize("seed", [*seeds(25, everyday=3), 90, 146, 261, 309, 376, 1796])
def test_a_long_sequence_of_calls_agrees_with_a_dictionary(seed: int) -> None:
    random = Random(seed)
    start = random.randint(2, 8)
    steps = (random_step(random, number // 10) for number in range(2000))
    live_through(steps, start, random.randint(2, start))
