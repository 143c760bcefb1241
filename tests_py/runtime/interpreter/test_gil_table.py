"""Each call holds or releases the GIL as the tables in `docs/reference/runtime.md` say.

An observer thread counts its turns. The switch interval is so long that it gets one only if a call releases the GIL.
"""

import contextlib
import ctypes
import gc
import inspect
import itertools
import operator
import pickle
import random
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import Cache, Node
from distributed_consistent_cache._core import _count_gil_releases
from support.helpers import wait_until
from support.paths import DOCS

REFERENCE = DOCS / "reference/runtime.md"
OPERATORS = {"in", "len", "iter"}

# The observer misses some releases of a microsecond, but not this many.
REPEATS = 200

WORDS = [f"word{number}" for number in range(300)]
PAGE = " ".join(random.Random(0).choices(WORDS, k=1700))
LONG = PAGE * 150
SETTINGS: dict[str, dict[str, Any]] = {
    "default": {},
    "signed": {"signing_key": b"a key of thirty-two bytes, here."},
    "zstd": {"compression": "zstd"},
}

Call = Callable[[], object]


def read_table(heading: str) -> dict[str, str]:
    """Return the rule for each call in the table with this heading."""
    table = REFERENCE.read_text(encoding="utf-8").split(f"| calls | {heading} |\n|---|---|\n")[1].split("\n\n")[0]
    rows = (line.strip("| ").split(" | ") for line in table.splitlines())
    return {name: rule for calls, rule in rows for name in re.findall(r"`(.+?)`", calls)}


ON_NODES = read_table("GIL, on in-process nodes")
ON_SERVERS = read_table("GIL, on servers")


def with_rule(table: dict[str, str], start: str) -> list[str]:
    return [name for name, rule in table.items() if rule.startswith(start)]


@contextlib.contextmanager
def observer(switch_interval: float = 1000) -> Iterator[list[None]]:
    """Yield a list that grows by one item in each turn of another thread."""
    turns: list[None] = []
    done = threading.Event()

    def observe() -> None:
        while not done.is_set():
            turns.append(None)
            time.sleep(1e-5)

    thread = threading.Thread(target=observe)
    usual = sys.getswitchinterval()
    # A collection could finalize another test's cache, which releases the GIL.
    gc.disable()
    sys.setswitchinterval(switch_interval)
    try:
        thread.start()
        # Other threads may still wait with the earlier interval, after which they would demand the GIL.
        time.sleep(2 * usual)
        yield turns
    finally:
        done.set()
        sys.setswitchinterval(usual)
        gc.enable()
        thread.join()


def turns_lost(call: Call, repeats: int = REPEATS) -> int:
    """Return how many of these calls let the observer run. A first call, which may import modules, is not counted."""
    call()
    lost = 0
    with observer() as turns:
        for _ in range(repeats):
            before = len(turns)
            call()
            lost += len(turns) != before
    return lost


def assert_releases(call: Call) -> None:
    wait_until(lambda: turns_lost(call, 1) > 0, seconds=30)


def releases_at_all(native_call: Call) -> bool:
    """Detect even the shortest release. The observer demands the GIL first, and no bytecode can yield it."""
    sleep_holding_gil = partial(ctypes.PyDLL(None).usleep, 3000)
    with observer(switch_interval=0.001) as turns:
        steps = [sleep_holding_gil, turns.__len__, native_call, turns.__len__]
        _, before, _, after = map(operator.call, steps)
    return bool(after != before)


def keyed_calls(cache: Cache[Any], value: object, count: int = 20) -> dict[str, Call]:
    """Return a call for each method that takes keys. Each uses this value, and leaves the cache ready for a repeat."""
    items = dict.fromkeys((f"item {number}" for number in range(count)), value)
    cache.put_many({"key": value, **items})
    numbers = itertools.count()
    node = cache.node(cache.owners("key")[0])

    @cache.memoize(ttl=3600, tags=["memoized"])
    def memoized(_number: int) -> object:
        return value

    return {
        "get": lambda: (cache.get("key"), cache.get("missing")),
        "get_value": lambda: cache.get_value("key"),
        "put": lambda: (cache.put("key", value), cache.put("key", value, cache.now() - 1_000_000)),
        "set": lambda: cache.set("key", value, 60),
        "add": lambda: (cache.add(f"new {next(numbers)}", value), cache.add("key", value)),
        "replace": lambda: cache.replace("key", value),
        "pop": lambda: cache.pop("key") if next(numbers) % 3 else cache.put("key", value),
        "touch": lambda: cache.touch("key", 3600 + next(numbers)),
        "get_and_touch": lambda: cache.get_and_touch("key", 3600),
        "compare_and_put": lambda: cache.compare_and_put("key", value, cache.get("key")[1]),
        "get_or_compute": lambda: cache.get_or_compute(f"new {next(numbers) // 3}", lambda: value, ttl=60),
        "memoize": lambda: memoized(next(numbers) // 3),
        "Node.get": lambda: node.get("key"),
        "Node.put": lambda: node.put("key", value),
        "get_many": lambda: cache.get_many(items),
        "put_many": lambda: cache.put_many(items),
        "remove_many": lambda: cache.remove_many(items),
        "get_or_compute_many": lambda: cache.get_or_compute_many(
            [f"{key} {next(numbers) // (2 * count)}" for key in items], lambda keys: dict.fromkeys(keys, value), ttl=60
        ),
        "in": lambda: "key" in cache,
        "ttl": lambda: cache.ttl("key"),
        "incr": lambda: cache.incr("counter"),
        "remove": lambda: (cache.put("key", value), cache.remove("key")),
        "delete": lambda: (cache.put("key", value), cache.delete("key")),
        "compare_and_remove": lambda: (cache.put("key", value), cache.compare_and_remove("key", cache.get("key")[1])),
        "clear_tag": lambda: (memoized(0), cache.clear_tag("memoized")),
        "clear_tags": lambda: (memoized(0), cache.clear_tags(["memoized", "other"])),
        "Node.remove": lambda: node.remove("key"),
        "now": cache.now,
        "owners": lambda: cache.owners("key"),
        "node": lambda: cache.node(0),
        "namespace": lambda: cache.namespace("space").set("key", value),
        "mapping": lambda: cache.mapping()["key"],
        "lock": lambda: cache.lock("key", 60),
        "fresh": cache.fresh,
        "bypass": cache.bypass,
        "add_tags": lambda: cache.get_or_compute(f"new {next(numbers)}", lambda: cache.add_tags("tag"), ttl=60),
        "value_stats": cache.value_stats,
        "on_event": lambda: cache.on_event(id),
        "off_event": lambda: (cache.on_event(id), cache.off_event(id)),
    }


def in_process(**settings: Any) -> Cache[Any]:
    """Without gossip no node is ever busy, so a descheduled thread cannot cause a long wait."""
    return Cache(3, 2, "16MiB", gossip_interval=None, **settings)


def test_tables_list_every_method() -> None:
    def methods(kind: type) -> set[str]:
        return {name for name, _ in inspect.getmembers(kind, callable) if not name.startswith("_")}

    expected = methods(Cache) | {f"Node.{name}" for name in methods(Node)} | OPERATORS
    assert {*ON_NODES, *ON_SERVERS} == expected


def test_observer_tells_a_release_from_a_hold() -> None:
    assert turns_lost(lambda: sum(range(10_000))) == 0
    assert_releases(partial(time.sleep, 0.001))
    assert not releases_at_all(partial(sum, range(10_000)))


@pytest.mark.parametrize("settings", SETTINGS)
@pytest.mark.parametrize("name", with_rule(ON_NODES, "held"))
def test_short_call_holds_the_gil(name: str, settings: str) -> None:
    is_batch = "batch" in ON_NODES[name]
    with in_process(**SETTINGS[settings]) as cache:
        assert turns_lost(keyed_calls(cache, PAGE[:1500] if is_batch else PAGE)[name]) == 0


def test_put_that_sends_touches_holds_the_gil() -> None:
    numbers = itertools.count()
    with Cache(3, 3, "64KiB", gossip_interval=None) as cache:

        def write_and_read() -> None:
            key = str(next(numbers))
            cache.put(key, bytes(500))
            cache.get(key)

        assert turns_lost(write_and_read, 3000) == 0


@pytest.mark.parametrize("name", with_rule(ON_NODES, "held, unless the value is long"))
def test_long_value_releases_the_gil(name: str) -> None:
    # What `touch` copies is the stored value.
    with in_process(compression=None if name == "touch" else "lz4") as cache:
        assert_releases(keyed_calls(cache, LONG, count=0)[name])


def releases(call: Call) -> int:
    """Count how often a call releases the GIL."""
    # Dropping an earlier test's cache releases it too.
    gc.disable()
    try:
        before = _count_gil_releases()
        call()
        return _count_gil_releases() - before
    finally:
        gc.enable()


LONG_VALUES: dict[str, object] = {
    "bytes": LONG.encode(),
    "text": LONG,
    "bytearray": bytearray(LONG.encode()),
    "three buffers": [pickle.PickleBuffer(bytearray(LONG[:600_000].encode())) for _ in range(3)],
}


@pytest.mark.parametrize("kind", LONG_VALUES)
@pytest.mark.parametrize("settings", [*SETTINGS.values(), {"compression": None}], ids=[*SETTINGS, "uncompressed"])
def test_call_with_a_long_value_releases_the_gil_once(kind: str, settings: dict[str, Any]) -> None:
    value = LONG_VALUES[kind]
    with in_process(**settings) as cache:
        node = cache.node(cache.owners("key")[0])
        memoized = cache.memoize(ttl=3600)(lambda: value)
        calls: dict[str, Call] = {
            "put": lambda: cache.put("key", value),
            "get": lambda: cache.get("key"),
            "set": lambda: cache.set("key", value, 60),
            "get_value": lambda: cache.get_value("key"),
            "Node.put": lambda: node.put("key", value),
            "Node.get": lambda: node.get("key"),
            "pop": lambda: cache.pop("key"),
            "add": lambda: cache.add("added", value),
            "compare_and_put": lambda: cache.compare_and_put("swapped", value, -1),
            "set with tags": lambda: cache.set("tagged", value, 60, tags=["tag"]),
            "get with tags": lambda: cache.get("tagged"),
            "get_or_compute, a miss": lambda: cache.get_or_compute("computed", lambda: value, ttl=60),
            "get_or_compute, a hit": lambda: cache.get_or_compute("computed", list, ttl=60),
            "memoize, a miss": memoized,
            "memoize, a hit": memoized,
        }
        expected = dict.fromkeys(calls, 1)
        if kind == "text" and settings == {"compression": None}:
            # Only Python can make a string, and a read has no other work.
            reads = ["get", "get_value", "Node.get", "pop", "get_or_compute, a hit", "memoize, a hit"]
            expected |= dict.fromkeys(reads, 0)
        assert {name: releases(call) for name, call in calls.items()} == expected


def test_copy_that_outlasts_a_switch_interval_releases_the_gil_again() -> None:
    with in_process() as cache:
        assert releases(partial(cache.put, "key", bytes(20_000_000))) == 2
        assert releases(partial(cache.get, "key")) == 2


def test_many_short_copies_release_the_gil_once_per_switch_interval() -> None:
    with Cache[Any](1, 1, "64MiB", gossip_interval=None, compression=None) as cache:
        cache.put("key", [pickle.PickleBuffer(bytearray(1_000_000)) for _ in range(40)])
        assert releases(partial(cache.get, "key")) == 3


@pytest.mark.parametrize("name", with_rule(ON_NODES, "held, unless the batch is large"))
def test_large_batch_releases_the_gil(name: str) -> None:
    with in_process() as cache:
        assert_releases(keyed_calls(cache, PAGE[:1500], count=2500)[name])


def whole_cache_calls(cache: Cache[Any], snapshot: Path) -> dict[str, Call]:
    """Return native callables, as `releases_at_all` needs them."""
    cache.put("key", 1)
    cache.save(snapshot)
    cache.fail_node(2)

    without_arguments = ["clear", "close", "sync", "gossip", "add_node", "heal"]
    without_arguments += ["stats", "gauges", "nodes", "advise", "metrics"]
    return {
        **{name: getattr(cache, name) for name in without_arguments},
        "len": partial(len, cache),
        "iter": partial(next, iter(cache)),
        "save": partial(cache.save, str(snapshot)),
        "restore": partial(cache.restore, str(snapshot)),
        "load": partial(Cache.load, str(snapshot)),
        "fail_node": partial(cache.fail_node, 0),
        "recover_node": partial(cache.recover_node, 2),
        "remove_node": partial(cache.remove_node, 0),
        "cut": partial(cache.cut, [0], [1]),
        "explain": partial(cache.explain, "key"),
        "serve": partial(cache.serve, "127.0.0.1", 0),
    }


@pytest.mark.parametrize("name", [name for name, rule in ON_NODES.items() if rule == "released"])
def test_whole_cache_call_releases_the_gil(name: str, tmp_path: Path) -> None:
    def releases() -> bool:
        with in_process() as cache:
            return releases_at_all(whole_cache_calls(cache, tmp_path / "snapshot")[name])

    wait_until(releases)


@pytest.mark.parametrize("settings", SETTINGS)
def test_near_hit_holds_the_gil(settings: str, start_server, connect) -> None:
    cache = connect(start_server().url, staleness=600, near_adaptive=False, **SETTINGS[settings])
    cache.put_many({"key": PAGE, "other": PAGE})
    memoized = cache.memoize(ttl=3600)(lambda: PAGE)
    calls: dict[str, Call] = {
        "get": lambda: cache.get("key"),
        "get_value": lambda: cache.get_value("key"),
        "get_many": lambda: cache.get_many(["key", "other"]),
        "get_or_compute": lambda: cache.get_or_compute("computed", lambda: PAGE, ttl=3600, tags=["tag"]),
        "in": lambda: ("key" in cache, "computed" in cache),
        "ttl": lambda: (cache.ttl("key"), cache.ttl("computed")),
        "memoize": memoized,
    }

    assert set(calls) == set(with_rule(ON_SERVERS, "held"))
    for call in calls.values():
        # The first reads fill the near cache.
        wait_until(lambda call=call: turns_lost(call, 10 * REPEATS) == 0, seconds=20)


def test_long_near_hit_and_calls_to_a_server_release_the_gil(start_server, connect) -> None:
    url = start_server().url
    cache = connect(url, staleness=600, near_adaptive=False)
    numbers = itertools.count()

    def early_hit_releases() -> bool:
        # After a few reads, the value stays decoded, and a hit has no work to do.
        cache.put("long", f"{LONG} {next(numbers)}")
        cache.wait_for_invalidations()
        return turns_lost(lambda: cache.get("long"), 1) > 0

    wait_until(early_hit_releases, seconds=30)
    assert_releases(lambda: cache.get(f"missing {next(numbers)}"))
    assert_releases(lambda: cache.get_many(["long", f"missing {next(numbers)}"]))
    assert_releases(lambda: cache.put("key", 1))
    assert_releases(lambda: cache.remove("key"))
    assert_releases(lambda: connect(url))


def rows(count: int) -> dict[str, int]:
    return {f"row:{number}": 1 for number in range(count)}


def test_put_releases_the_gil_to_send_many_reads_and_keeps_the_lru_exact() -> None:
    keys = list(rows(6000))
    numbers = itertools.count()

    def put_after_reads() -> bool:
        # The reads reverse the order, so only the nodes together know which key is the oldest.
        keys.reverse()
        assert all(map(cache.get_value, keys))
        keys.append(f"new:{next(numbers)}")

        has_released = releases_at_all(partial(cache.put, keys[-1], 1))
        assert keys.pop(0) not in cache
        return has_released

    with Cache(3, 3, "16MiB", node_entries=len(keys), gossip_interval=None) as cache:
        for key in keys:
            cache.put(key, 1)
        wait_until(put_after_reads, seconds=30)


def test_put_releases_the_gil_to_evict_many_entries() -> None:
    def put_into_full_node() -> bool:
        with Cache(1, 1, "2MiB", compression=None, gossip_interval=None) as cache:
            cache.put_many(rows(30_000))
            assert turns_lost(partial(cache.put, "small", 1)) == 0
            return releases_at_all(partial(cache.put, "large", bytes(200_000)))

    wait_until(put_into_full_node, seconds=30)


@pytest.mark.slow
def test_only_the_puts_that_rebuild_a_large_table_release_the_gil() -> None:
    numbers = itertools.count()

    # Each of the 64 tables grows at 3,584 keys.
    with Cache(1, 1, "64MiB", gossip_interval=None) as cache:
        cache.put_many(rows(215_000))
        assert 0 < turns_lost(lambda: cache.put(f"new:{next(numbers)}", 1), 30_000) <= 64


class Freed:
    """Calls `on_free` at its end."""

    on_free: Call = int

    def __del__(self) -> None:
        self.on_free()


@pytest.mark.parametrize("end", [Cache.clear, Cache.close])
def test_other_threads_run_while_many_hot_values_are_freed(end) -> None:
    def has_turn_between_two_values() -> bool:
        turns_seen: set[int] = set()
        with Cache(1, 1, "1GiB", gossip_interval=None, copy=False) as cache:
            for key in rows(5000):
                cache.put(key, Freed())
                *_, earlier, shared = (cache.get_value(key) for _ in range(6))
                if shared is earlier:
                    shared.on_free = lambda: turns_seen.add(len(turns))
            del earlier, shared

            with observer() as turns:
                end(cache)
        return len(turns_seen) > 1

    wait_until(has_turn_between_two_values, seconds=10)
