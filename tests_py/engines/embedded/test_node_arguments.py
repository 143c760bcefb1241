"""Arguments that only nodes in this process have: a bad one is refused by name, and nothing was done."""

from collections.abc import Callable
from typing import Any

import pytest

from distributed_consistent_cache import Cache, KeyTooLargeError
from support.helpers import state
from support.samples.arguments import Call, Like, Number, Text, check_refused

SIZE = r'text such as "64KiB", "1MiB" or "2GB"'
INTERVALS = "from 0.001.* to 3600.*, or None"
CAPACITIES = r"from 16384 bytes \(16KiB\) to 1099511627776 \(1TiB\)"


@pytest.fixture
def cache() -> Cache:
    """Three nodes, two copies, two entries and the memory of a third."""
    cache = Cache(3, 2, gossip_interval=None)
    cache.put_many({"a": 1, "b": "two"}, 10)
    cache.remove("gone", 10)
    return cache


# Arguments of `Cache(...)`, the error's type, and a pattern of its whole message without the end that all have.
BAD_CACHES: list[tuple[dict[str, Any], type[Exception], str]] = [
    ({"nodes": 0}, ValueError, "nodes is 0, but must be from 1 to 100"),
    ({"nodes": 101}, ValueError, "nodes is 101, but must be from 1 to 100"),
    ({"nodes": -1}, ValueError, "nodes is -1, but must be from 1 to 100"),
    ({"nodes": 2**70}, ValueError, f"nodes is {2**70}, but must be from 1 to 100"),
    ({"nodes": True}, TypeError, "nodes must be int, not bool"),
    ({"nodes": 3.0}, TypeError, "nodes must be int, not float"),
    ({"nodes": "three"}, TypeError, "nodes must be int, not str 'three'"),
    ({"nodes": Like()}, TypeError, "nodes must be int, not Like"),
    ({"nodes": 7, "replicas": 8}, ValueError, "replicas is 8, but must be from 1 to 7"),
    ({"node_capacity": 0}, ValueError, f"node_capacity is 0 bytes, but must be {CAPACITIES}"),
    ({"node_capacity": 16383}, ValueError, f"node_capacity is 16383 bytes, but must be {CAPACITIES}"),
    ({"node_capacity": "15.9KiB"}, ValueError, f"node_capacity is 16281 bytes, but must be {CAPACITIES}"),
    ({"node_capacity": 2**40 + 1}, ValueError, f"node_capacity is {2**40 + 1} bytes, but must be {CAPACITIES}"),
    ({"node_capacity": "1.1TiB"}, ValueError, f"node_capacity is {int(1.1 * 2**40)} bytes, but must be {CAPACITIES}"),
    ({"node_capacity": -1}, ValueError, f"node_capacity is -1.*, but must be .*({CAPACITIES}|{SIZE})"),
    ({"node_capacity": 2**70}, ValueError, f"node_capacity is {2**70}.*, but must be .*{CAPACITIES}"),
    *(
        ({"node_capacity": text}, ValueError, f"node_capacity is {text!r}, but must be .*{SIZE}")
        for text in ("off", "MiB", "1 mibs", "m", "-1MiB", "1e6", "1..5MiB", "0x10KiB", "1MiB1", "nan", "1_000KiB")
    ),
    ({"node_capacity": 1e6}, TypeError, "node_capacity must be int or str, not float"),
    ({"node_capacity": True}, TypeError, "node_capacity must be int or str, not bool"),
    ({"node_capacity": b"1MiB"}, TypeError, "node_capacity must be int or str, not bytes"),
    ({"gossip_interval": 0}, ValueError, f"gossip_interval is 0.*, but must be {INTERVALS}"),
    ({"gossip_interval": 0.0009}, ValueError, f"gossip_interval is 0.0009.*, but must be {INTERVALS}"),
    ({"gossip_interval": 3601}, ValueError, f"gossip_interval is 3601.*, but must be {INTERVALS}"),
    ({"gossip_interval": -1}, ValueError, f"gossip_interval is -1.*, but must be {INTERVALS}"),
    ({"gossip_interval": float("nan")}, ValueError, f"gossip_interval is nan.*, but must be {INTERVALS}"),
    ({"gossip_interval": float("inf")}, ValueError, f"gossip_interval is inf.*, but must be {INTERVALS}"),
    ({"gossip_interval": "1s"}, TypeError, "gossip_interval must be .*, not str '1s'"),
    ({"gossip_interval": True}, TypeError, "gossip_interval must be .*, not bool"),
]  # fmt: skip


@pytest.mark.parametrize(("arguments", "error", "message"), BAD_CACHES, ids=lambda given: repr(given)[:50])
def test_constructor_rejects_an_invalid_argument(
    arguments: dict[str, Any], error: type[Exception], message: str
) -> None:
    with pytest.raises(error, match=f"^(?i:{message}); nothing was done$") as raised:
        Cache(**{"gossip_interval": None} | arguments)
    assert type(raised.value) is error


@pytest.mark.parametrize("arguments", [{"capacity": 3}, {"Nodes": 3}])
def test_an_unknown_argument_is_refused(arguments: dict[str, Any]) -> None:
    with pytest.raises(TypeError, match="unexpected keyword"):
        Cache(**arguments)
    with pytest.raises(TypeError):
        Cache(3, 2, "1MiB", "all")  # type: ignore[misc]


WITH_A_NODE: dict[str, Call] = {
    "fail_node": lambda cache, node: cache.fail_node(node),
    "recover_node": lambda cache, node: cache.recover_node(node),
    "remove_node": lambda cache, node: cache.remove_node(node),
    "node": lambda cache, node: cache.node(node),
    "cut, first side": lambda cache, node: cache.cut([node], [0]),
    "cut, second side": lambda cache, node: cache.cut([0], [node]),
}


@pytest.mark.parametrize("node", [3, -1, 100, 256, 2**32, 2**70])
def test_unknown_node_is_a_value_error(node: int, cache: Cache) -> None:
    message = rf"^there is no node {node}, only \[0, 1, 2\]; nothing was done$"
    check_refused(cache, state, WITH_A_NODE, node, ValueError, message)


@pytest.mark.parametrize("node", [True, "0", 0.0, None, Like()], ids=lambda given: type(given).__name__)
def test_a_node_of_another_type_is_a_type_error(node: Any, cache: Cache) -> None:
    message = f"^node must be int, not {type(node).__name__}; nothing was done$"
    check_refused(cache, state, WITH_A_NODE, node, TypeError, message)


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("16384", 16384),
        ("16KiB", 16384),
        ("16 KiB", 16384),
        (" 1MiB ", 2**20),
        ("20000B", 20000),
        ("20kB", 20_000),
        ("20KB", 20_000),
        ("2MB", 2_000_000),
        ("1.5MiB", 3 * 2**19),
        ("0.5 MB", 500_000),
        ("1 mib", 2**20),
        ("512m", 512 * 2**20),
        ("64kb", 64_000),
        ("64k", 65536),
        ("1G", 2**30),
        ("1.5gib", 3 * 2**29),
        ("2 Mi", 2 * 2**20),
        ("3mb", 3_000_000),
        (17000, 17000),
        (Number(18000), 18000),
        (Text("3MiB"), 3 * 2**20),
    ],
)
def test_a_capacity_is_bytes_or_text(text: int | str, size: int) -> None:
    cache = Cache(2, node_capacity=text, gossip_interval=None)
    assert [node.bytes_max for node in cache.nodes()] == [size, size]
    assert cache.add_node(text) == 2
    assert cache.nodes()[2].bytes_max == size


def test_large_capacities_take_no_memory_before_they_are_used() -> None:
    assert Cache(1, node_capacity="1TiB", gossip_interval=None).nodes()[0].bytes_max == 2**40
    assert Cache(1, node_capacity="2GB", gossip_interval=None).nodes()[0].bytes_max == 2_000_000_000


@pytest.mark.parametrize(("nodes", "replicas"), [(1, 1), (2, 2), (3, 3), (4, 3), (100, 3)])
def test_replicas_default_to_three_or_the_node_count(nodes: int, replicas: int) -> None:
    cache = Cache(nodes, gossip_interval=None)
    assert cache.replicas == replicas
    assert len(cache.nodes()) == nodes
    cache.put("key", 1, 1)
    assert len(cache.owners("key")) == replicas


def test_hundred_nodes_with_a_hundred_replicas_work() -> None:
    cache = Cache(100, 100, gossip_interval=None)
    cache.put("key", "value", 1)
    assert sorted(cache.owners("key")) == list(range(100))
    assert all(cache.node(node).get("key") == ("value", 1) for node in range(100))


def test_there_are_at_most_a_hundred_nodes() -> None:
    cache = Cache(99, 1, gossip_interval=None)
    assert cache.add_node() == 99
    with pytest.raises(ValueError, match=r"nodes is 101, but must be at most 100; nothing was done"):
        cache.add_node()
    cache.remove_node(50)
    assert cache.add_node() == 50


# Every call of nodes that takes a key or a timestamp.
WITH_A_KEY: dict[str, Call] = {
    "owners": lambda cache, key: cache.owners(key),
    "node.put": lambda cache, key: cache.node(0).put(key, 1),
    "node.get": lambda cache, key: cache.node(0).get(key),
    "node.remove": lambda cache, key: cache.node(0).remove(key),
}
WITH_A_TIMESTAMP: dict[str, Call] = {
    "node.put": lambda cache, timestamp: cache.node(0).put("a", 2, timestamp),
    "node.remove": lambda cache, timestamp: cache.node(0).remove("a", timestamp),
}


@pytest.mark.parametrize(
    ("key", "error", "message"),
    [
        *(
            (key, TypeError, f"^key must be str, not {type(key).__name__}; nothing was done$")
            for key in (b"a", 1, None, ["a"], Like())
        ),
        *((key, ValueError, "surrogates not allowed") for key in ("\ud800", "a\udfffb")),
    ],
    ids=lambda given: ascii(given)[:20],
)
def test_node_rejects_an_invalid_key(key: Any, error: type[Exception], message: str, cache: Cache) -> None:
    check_refused(cache, state, WITH_A_KEY, key, error, message)


def test_a_key_above_64_kib_has_no_owners(cache: Cache) -> None:
    before = state(cache)
    for name, call in WITH_A_KEY.items():
        with pytest.raises(
            KeyTooLargeError, match=r"^the key has 65537 bytes in UTF-8, the maximum is 65536; nothing was "
        ):
            call(cache, "k" * 65537)
        assert state(cache) == before, name


RANGE = r"must be from 0 to 2\*\*63-1; nothing was done$"
TTL_HINT = r"nothing was done\. For an expiry time, pass ttl=$"


@pytest.mark.parametrize(
    ("timestamp", "error", "message"),
    [
        *((given, ValueError, f"^timestamp is {int(given)}, but {RANGE}") for given in (-1, -(2**70), Number(-2))),
        *((given, OverflowError, f"^timestamp is {int(given)}, but {RANGE}") for given in (2**63, 2**200)),
        *(
            (given, TypeError, f"^timestamp must be int or None, not {type(given).__name__}; {TTL_HINT}")
            for given in (True, "1", Like())
        ),
        (1.0, TypeError, r"^timestamp must be int or None, not float; nothing was done\. Pass cache\.now"),
    ],
    ids=lambda given: ascii(given)[:20],
)
def test_node_rejects_an_invalid_timestamp(timestamp: Any, error: type[Exception], message: str, cache: Cache) -> None:
    check_refused(cache, state, WITH_A_TIMESTAMP, timestamp, error, message)


OTHERS: dict[str, tuple[Callable[[Cache], Any], type[Exception], str]] = {
    "a node on both sides": (lambda cache: cache.cut([0, 1], [1, 2]), ValueError, "node.* 1,.* on one side only"),
    "a side that is no list": (lambda cache: cache.cut(0, [1]), TypeError, "^side_a must be an iterable of int,"),
    "a small new node": (
        lambda cache: cache.add_node(16383),
        ValueError,
        f"^capacity is 16383 bytes, but must be {CAPACITIES}; nothing was done$",
    ),
    "a big new node": (lambda cache: cache.add_node("big"), ValueError, f"^capacity is 'big', but must be .*{SIZE}"),
    "a half new node": (lambda cache: cache.add_node(1.5), TypeError, "^capacity must be int or str, not float"),
}  # fmt: skip


@pytest.mark.parametrize("what", OTHERS)
def test_method_rejects_an_invalid_argument(what: str, cache: Cache) -> None:
    call, error, message = OTHERS[what]
    check_refused(cache, state, {what: lambda cache, _: call(cache)}, None, error, message)


@pytest.mark.parametrize("interval", [0.001, 1, 3600, None])
def test_a_gossip_interval_is_a_millisecond_to_an_hour_or_none(interval: float | None) -> None:
    Cache(gossip_interval=interval).close()
