"""Snapshots move between servers and in-process nodes, and keep versions, TTLs and tombstones."""

import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import Cache, CacheError, ManualClock, SnapshotError
from support import servers
from support.connecting import Connect, open_cache
from support.helpers import wait_until

SAMPLES: dict[str, Any] = {
    "int": 7,
    "dict": {"name": "Ada", "list": [1, 2.5, None]},
    "bytes": bytes(range(256)) * 40,
    "long text": "what repeats is packed " * 5_000,
    "schlüssel ~:*": "ümlaut",
    "~ledger": "a key that looks like one of ours",
}


@pytest.fixture
def connect(connect: Connect) -> Connect:
    """Caches on servers, each with a prefix of its own."""

    def connect_separate(**options: Any) -> Cache:
        urls = [server.url for server in servers.three()]
        return connect(urls, **{"prefix": f"{uuid.uuid4().hex}:"} | options)

    return connect_separate


def fill(cache: Cache) -> None:
    """Samples at timestamp 5, one that ends, and a remove."""
    assert cache.put_many(SAMPLES, 5) == []
    assert cache.put("ends", "soon", 5, ttl=1000)
    assert cache.put("removed", "gone", 5)
    assert cache.remove("removed", 6)


def check(cache: Cache) -> None:
    """The cache has what `fill` put, and remembers what it removed."""
    assert cache.get_many(SAMPLES) == {key: (value, 5) for key, value in SAMPLES.items()}
    assert cache.get("ends") == ("soon", 5)
    assert 900 < (cache.ttl("ends") or 0) <= 1000
    assert cache.ttl("int") is None
    assert not cache.put("removed", "late", 5)
    assert len(cache) == len(SAMPLES) + 1


def test_snapshot_of_servers_is_restored_on_servers_and_on_nodes(connect: Callable[..., Cache], tmp_path: Path) -> None:
    path = tmp_path / "snapshot"
    cache = connect()
    fill(cache)
    report = cache.save(path)
    assert (report.entries, report.removes, report.bytes) == (len(SAMPLES) + 1, 1, path.stat().st_size)
    with Cache.load(path) as nodes:
        check(nodes)
        assert (len(nodes.nodes()), nodes.replicas) == (3, 3)
    other = connect()
    restored = other.restore(path)
    check(other)
    assert (restored.entries, restored.removes, restored.applied) == (len(SAMPLES) + 1, 1, len(SAMPLES) + 2)
    assert other.restored == restored


@pytest.mark.parametrize("compression", [None, "lz4", "zstd"])
def test_snapshot_of_nodes_is_restored_on_servers(
    compression: str | None, connect: Callable[..., Cache], tmp_path: Path
) -> None:
    with Cache(3, 2, "8MiB", compression=compression) as nodes:
        fill(nodes)
        nodes.save(tmp_path / "snapshot")
    cache = connect(compression=compression)
    assert cache.restore(tmp_path / "snapshot").applied == len(SAMPLES) + 2
    check(cache)


def test_dictionary_compressed_values_are_recompressed(connect: Callable[..., Cache], tmp_path: Path) -> None:
    key = b"sixteen bytes or more"
    with Cache(1, 1, "32MiB", compression="zstd-dict", gossip_interval=None, signing_key=key) as nodes:
        fields = ("name", "street", "town", "country", "profession")
        rows = {f"row {of}": {field: f"{field} of person {of}" for field in fields} for of in range(9000)}
        for timestamp in range(1, 100):
            nodes.put_many(rows, timestamp)
            nodes.gossip()
            if nodes.value_stats().dictionaries:
                break
        nodes.put_many(rows, 100)
        assert nodes.value_stats().dictionary.startswith("in use")
        nodes.save(tmp_path / "snapshot")
    cache = connect(signing_key=key)
    assert cache.restore(tmp_path / "snapshot").too_large == 0
    # Another process has no dictionary at all.
    assert cache.get_many(rows) == {name: (row, 100) for name, row in rows.items()}


def test_restore_keeps_newer_values_and_later_ttl_changes(connect: Callable[..., Cache], tmp_path: Path) -> None:
    cache = connect()
    for key in ("changed", "touched", "removed"):
        cache.put(key, "saved", 5, ttl=1000)
    cache.save(tmp_path / "snapshot")
    cache.put("changed", "newer", 6)
    assert cache.touch("touched", 50)
    cache.remove("removed", 6)
    assert cache.restore(tmp_path / "snapshot").superseded == 3
    assert cache.get_many(["changed", "touched", "removed"]) == {"changed": ("newer", 6), "touched": ("saved", 5)}
    assert (cache.ttl("touched") or 0) <= 50


@pytest.mark.slow
def test_many_entries_of_all_sizes_are_in_the_file(connect: Callable[..., Cache], tmp_path: Path) -> None:
    cache = connect(compression=None, replicas=1)
    values = {f"key {number}": bytes(number % 97 * (number % 13) ** 3) for number in range(4000)}
    cache.put_many(values, 1)
    assert cache.save(tmp_path / "snapshot").entries == 4000
    with Cache.load(tmp_path / "snapshot") as nodes:
        assert nodes.get_many(values) == {key: (value, 1) for key, value in values.items()}


def test_save_fails_while_unreachable_servers_may_hold_entries(tmp_path: Path) -> None:
    started = [servers.Server() for _ in range(3)]
    path = tmp_path / "snapshot"
    path.write_text("what was there")
    with open_cache([server.url for server in started], replicas=2) as cache:
        wait_until(lambda: all(server.state == "live" for server in cache.servers()))
        cache.put_many({f"key {number}": number for number in range(300)}, 1)
        started[0].kill()
        # Each key is on another one, too.
        assert cache.save(tmp_path / "whole").entries == 300
        started[1].kill()
        with pytest.raises(CacheError, match="no file was written"):
            cache.save(path)
    assert path.read_text() == "what was there"
    assert sorted(file.name for file in tmp_path.iterdir()) == ["snapshot", "whole"]
    started[2].kill()


def test_a_damaged_file_changes_nothing(connect: Callable[..., Cache], tmp_path: Path) -> None:
    cache = connect()
    fill(cache)
    cache.save(tmp_path / "snapshot")
    damaged = bytearray((tmp_path / "snapshot").read_bytes())
    damaged[len(damaged) // 2] ^= 1
    (tmp_path / "snapshot").write_bytes(damaged)
    other = connect()
    with pytest.raises(SnapshotError):
        other.restore(tmp_path / "snapshot")
    assert len(other) == 0


def test_manual_clock_expires_values_only_for_its_own_cache(connect: Callable[..., Cache]) -> None:
    clock = ManualClock()
    cache = connect(prefix="clock:", clock=clock)
    other = connect(prefix="clock:")
    cache.put("session", "Ada", ttl=60)
    clock.advance(59)
    assert cache.get("session")[0] == "Ada"
    assert cache.ttl("session") == 1
    clock.advance(1)
    assert (cache.get("session"), "session" in cache, list(cache)) == ((None, -1), False, [])
    assert other.get("session")[0] == "Ada"
    # Timestamps are not taken from it.
    assert cache.put("session", "Bob", ttl=60)
    assert cache.get("session")[0] == "Bob"
