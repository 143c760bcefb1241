"""Recovery repeats only what a server may lack, and says why it drops results."""

import logging
import shutil
from pathlib import Path

import pytest

from compat.server_dump import METADATA_KEY
from support.helpers import run_background_ticks, wait_until
from support.topologies import Cluster

APPEND_ONLY = ("--appendonly", "yes", "--appendfsync", "no")


def wait_for_recovery(cache):
    """Waits for the replay, and for the end of the quarantine."""
    wait_until(lambda: cache.get("session", read_quorum="one")[0] == "kept")
    run_background_ticks(cache)
    wait_until(lambda: cache.stats().journal["pending"] == 0)


def epochs(cache):
    return {cause: count for cause, count in cache.stats().epochs.items() if count}


def computed_pages(cache):
    """Reads 20 pages that use one inner result, and returns how many were computed."""
    runs = []

    def page():
        runs.append(1)
        return cache.get_or_compute("settings", lambda: "blue", ttl=600)

    for number in range(20):
        cache.get_or_compute(f"page:{number}", page, ttl=600)
    return len(runs)


@pytest.mark.fault
def test_lossless_restart_replays_no_old_write_and_keeps_nested_results(start, size):
    site = start(size, *APPEND_ONLY)
    cache = site.connect(near=None)
    cache.put("session", "kept")
    cache.remove_many(["settings", *map(str, range(100))])
    wait_until(lambda: computed_pages(cache) == 0)
    site.wait_for_checkpoint(cache)

    with site.down():
        pass
    wait_for_recovery(cache)

    assert (computed_pages(cache), epochs(cache)) == (0, {})
    assert cache.stats().journal["replays"] <= size


@pytest.mark.fault
def test_restart_from_a_snapshot_replays_only_later_writes_and_reports_its_epoch(start, caplog):
    site = start(1)
    cache = site.connect(near=None)
    cache.put_many({"session": "kept", "row": "old"})
    cache.remove_many(map(str, range(100)))
    site.wait_for_checkpoint(cache)
    site.ask("SAVE")
    cache.remove("row")
    site.wait_for_checkpoint(cache)

    with site.down():
        pass
    wait_for_recovery(cache)

    assert cache.get_value("row") is None
    assert 1 <= cache.stats().journal["replays"] <= 2
    assert list(epochs(cache)) == ["restart"]
    assert "new epoch (restart)" in caplog.text


@pytest.mark.fault
@pytest.mark.parametrize("has_ended", [True, False], ids=["ended writer", "running writer"])
def test_restored_append_only_file_begins_an_epoch(start, tmp_path, caplog, has_ended):
    site = start(1, *APPEND_ONLY)
    folder = Path(site.servers[0].folder.name)
    reader = site.connect(near=None)
    writer = site.connect() if has_ended else reader
    writer.put("session", "kept")
    reader.get_or_compute("price", lambda: "old", ttl=600)
    shutil.copytree(folder, tmp_path / "backup", ignore=shutil.ignore_patterns("socket"))

    writer.remove("price")
    if has_ended:
        writer.close()
        run_background_ticks(reader)
    else:
        site.wait_for_checkpoint(writer)
    with site.down():
        shutil.copytree(tmp_path / "backup", folder, dirs_exist_ok=True)
    wait_for_recovery(reader)

    assert reader.get_or_compute("price", lambda: "new", ttl=600) == "new"
    assert list(epochs(reader)) == ["rollback"]
    assert "new epoch (rollback)" in caplog.text


@pytest.mark.parametrize("options", [(), APPEND_ONLY], ids=["no file", "lost file"])
@pytest.mark.parametrize("deletes", [100, pytest.param(200_000, marks=pytest.mark.timing)])
def test_deletes_are_not_replayed_on_a_server_that_comes_back_empty(start, size, options, deletes):
    site = start(size, *options)
    cache = site.connect(near=None)
    wait_until(lambda: all(site.ask("HGET", METADATA_KEY, "epoch")))
    cache.remove_many(f"row:{number}" for number in range(deletes))
    # An anti-entropy pass that is under way would copy its page of tombstones to the new servers.
    site.ask("ACL", "SETUSER", "default", "-scan")
    run_background_ticks(cache)

    # All at once: while one replica is down, it may hold old values, and the others rightly get the deletes.
    site.replace_with(start(size, *options))

    def has_recovered():
        run_background_ticks(cache)
        return all(site.ask("HGET", METADATA_KEY, "epoch")) and cache.stats().journal["pending"] == 0

    wait_until(has_recovered)
    assert site.ask("KEYS", "dcc:row:*") == [[]] * size


def test_replayed_set_keeps_the_later_increments_of_its_process(site):
    cache = site.connect(near=None)
    cache.put("version", 1)
    site.ask("SAVE")
    cache.put("version", 100)
    assert [cache.incr("version"), cache.incr("version")] == [101, 102]

    with site.down():
        pass
    wait_until(lambda: cache.stats().journal["replays"] > 0 and cache.stats().journal["pending"] == 0)

    assert cache.incr("version") == 103


def evict_once(server):
    server.ask("CONFIG", "SET", "maxmemory-policy", "volatile-ttl")
    server.ask("SET", "{b}filler", bytes(10_000_000), "EX", 60)
    server.ask("CONFIG", "SET", "maxmemory", "9mb")
    wait_until(lambda: not server.ask("EXISTS", "{b}filler"))
    server.ask("CONFIG", "SET", "maxmemory", "1gb")


def test_epochs_are_logged_and_counted_with_their_cause(start, caplog):
    caplog.set_level(logging.INFO)
    site = start(1)
    (server,) = site.servers
    evict_once(server)
    cache = site.connect()
    wait_until(lambda: server.ask("HGET", METADATA_KEY, "epoch"))
    run_background_ticks(cache)
    assert list(epochs(cache)) == ["eviction"]

    history_id, began_us = server.ask("HGET", METADATA_KEY, "epoch").decode().split(":")
    server.ask("HSET", METADATA_KEY, "epoch", f"{history_id}:{int(began_us) + 60_000_000}")
    run_background_ticks(cache)

    assert 'dcc_epochs_total{cause="other_client"} 1' in cache.metrics()
    assert epochs(site.connect()) == {}
    wait_until(lambda: "new epoch (eviction)" in caplog.text and "new epoch (other_client)" in caplog.text)


@pytest.mark.fault
@pytest.mark.parametrize("is_new_shard", [False, True], ids=["known shard", "new shard"])
def test_moving_the_slot_of_a_metadata_key_drops_no_result(connect, is_new_shard):
    with Cluster("appendonly yes", "appendfsync no") as cluster:
        source = cluster.owner(cluster.nodes[0].ask("CLUSTER", "KEYSLOT", "{b}filler"))
        cache = connect(cluster.url, near=None, unsigned=True)
        wait_until(lambda: source.ask("KEYS", "dcc:*"))
        (metadata,) = source.ask("KEYS", "dcc:*")
        slots = [source.ask("CLUSTER", "KEYSLOT", metadata)]
        wait_until(lambda: source.ask("HGET", metadata, "epoch"))
        run_background_ticks(cache)
        evict_once(source)
        cache.remove("settings")
        wait_until(lambda: computed_pages(cache) == 0)

        target = cluster.add_primary() if is_new_shard else cluster.primaries[1]
        cluster.start_migration(slots, source, target)
        cluster.finish_migration(slots, source, target)
        wait_until(lambda: any(source.ask("HGET", key, "epoch") for key in source.ask("KEYS", f"{METADATA_KEY}*")))
        run_background_ticks(cache, 3)

        assert (computed_pages(cache), epochs(cache), cache.stats().journal["replays"]) == (0, {}, 0)
