"""A closed cache has no nodes any more, gives their memory back, and still tells what it was."""

import copy
import pickle
from collections.abc import Callable
from typing import Any

import pytest

from distributed_consistent_cache import Cache, ClosedError
from support import outside
from support.programs import RunProgram

CALLS: dict[str, Callable[[Cache], Any]] = {
    "fail_node": lambda cache: cache.fail_node(0),
    "recover_node": lambda cache: cache.recover_node(0),
    "add_node": lambda cache: cache.add_node(),
    "remove_node": lambda cache: cache.remove_node(0),
    "cut": lambda cache: cache.cut([0], [1]),
    "heal": lambda cache: cache.heal(),
    "owners": lambda cache: cache.owners("key"),
    "nodes": lambda cache: cache.nodes(),
    "node": lambda cache: cache.node(0),
    "gossip": lambda cache: cache.gossip(),
}


def filled() -> Cache:
    cache = Cache(3, 2, gossip_interval=0.01)
    cache.put("key", 1, 1)
    return cache


def test_a_node_of_a_closed_cache_is_closed_too() -> None:
    cache = filled()
    node = cache.node(0)
    cache.close()
    for call in (lambda: node.get("key"), lambda: node.put("key", 1), lambda: node.remove("key")):
        with pytest.raises(ClosedError):
            call()
    assert node.id == 0


def test_closed_cache_still_reports_its_state() -> None:
    cache = filled()
    keys = iter(cache)
    assert cache.closed is False
    cache.close()
    assert cache.closed is True
    cache.close()
    assert cache.closed is True
    assert cache.replicas == 2
    assert cache.partitions > 0
    assert repr(cache) == "<Cache: 3 nodes, 2 replicas, closed>"
    # The memory is given back: an iteration that has begun has nothing left to look at.
    with pytest.raises(ClosedError):
        list(keys)


def test_reprs_describe_their_objects() -> None:
    cache = Cache(3, 2, gossip_interval=None)
    assert repr(cache) == str(cache) == "<Cache: 3 nodes, 2 replicas>"
    cache.fail_node(1)
    cache.fail_node(2, lose_memory=False)
    assert repr(cache) == "<Cache: 3 nodes, 2 replicas, 2 down>"
    assert repr(cache.node(0)) == "<Node 0>"
    assert repr(cache.nodes()[1]).startswith(
        "NodeStatus(id=1, state='failed', entries=0, bytes_used=0, bytes_max=1048576"
    )
    assert repr(Cache(1, gossip_interval=None)) == "<Cache: 1 node, 1 replica>"


@pytest.mark.slow
@outside.needs("/proc")
def test_dropped_cache_frees_its_memory(run_program: RunProgram) -> None:
    program = """
        import gc, os, sys
        from distributed_consistent_cache import Cache

        def megabytes():
            with open("/proc/self/statm") as statm:
                return int(statm.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20

        def fill(how):
            cache = Cache(3, 2, "64MiB", gossip_interval=0.01, compression=None)
            cache.put_many((f"large {number}", bytes(100_000)) for number in range(600))
            cache.put_many((f"small {number}", bytes(100)) for number in range(50_000))
            if how == "closed":
                cache.close()
            if how == "cycle":
                loop = [cache]
                loop.append(loop)
            if how == "failed":
                for node in range(3):
                    cache.fail_node(node)
                    cache.recover_node(node)
            if how == "left":
                while len(nodes := cache.nodes()) > 1:
                    cache.fail_node(nodes[0].id)
                    cache.remove_node(nodes[0].id)
            return megabytes()

        if sys.platform == "linux":
            # How much of it the allocator returns to the system is its own affair; that it is used again is ours.
            before = megabytes()
            # While a node is down, stand-ins hold copies too.
            full = max(fill("dropped"), fill("failed"))
            assert full > before + 100
            for how in ("dropped", "closed", "cycle", "failed", "left", "closed", "failed"):
                gc.collect()
                assert fill(how) < full + 60, how
    """
    assert run_program(program) == ""


@pytest.mark.parametrize("name", CALLS)
def test_every_call_of_nodes_after_closing_raises_closed_error(name: str) -> None:
    cache = filled()
    cache.close()
    with pytest.raises(ClosedError, match=r"^the cache is closed; nothing was done"):
        CALLS[name](cache)


@pytest.mark.parametrize("attempt", [pickle.dumps, copy.copy, copy.deepcopy], ids=lambda attempt: attempt.__name__)
def test_neither_a_cache_nor_a_node_can_be_pickled_or_copied(attempt: Callable[[Any], Any]) -> None:
    cache = filled()
    with pytest.raises(TypeError, match="a Cache cannot be pickled: it belongs to this process"):
        attempt(cache)
    with pytest.raises(TypeError):
        attempt(cache.node(0))
    assert cache.get("key") == (1, 1)


def test_cache_attributes_are_read_only() -> None:
    cache = filled()
    for name in ("replicas", "partitions"):
        with pytest.raises(AttributeError):
            setattr(cache, name, 1)
