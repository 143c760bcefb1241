"""A server that restarts from a snapshot does not bring invalidated values back, and recovery keeps stored values."""

import random

import pytest

from distributed_consistent_cache import Cache
from support.connecting import wait_until_live
from support.helpers import wait_until

METADATA = "dcc:~ledger"


def restart(site):
    with site.down():
        pass


def test_invalidations_are_replayed_and_other_entries_stay(site, style):
    cache, reader = site.connect(), site.connect()
    view, stale = style.of(cache), ["removed", "large", "tagged", "refreshed"]
    source = ["old"]
    memoized = view.memoize(ttl=None, ignore=["source"])(style.function(lambda: source[0]))
    style.run(memoized())
    cache.put_many({"removed": "old", "put": "old", "large": "old", "kept": "kept"})
    # If the counting client had put it, a replay of that put could include the increment.
    site.connect(near=None).put("counted", 1)
    cache.put("versioned", "old", 7)
    cache.get_or_compute("tagged", lambda: "old", tags=["rows"], ttl=60)
    cache.namespace("shop").put("row", "old")
    site.ask("SAVE")
    source[0] = "new"
    for call in (
        lambda: view.remove("removed"),
        lambda: view.put("put", "new"),
        lambda: view.put("large", random.Random(1).randbytes(20_000)),
        lambda: view.put("created", "new"),
        lambda: view.incr("counted"),
        lambda: view.put("versioned", "new", 8),
        lambda: view.clear_tag("rows"),
        view.namespace("shop").clear,
        memoized.refresh,
    ):
        style.run(call())
    stale[-1] = memoized.key_for()
    restart(site)
    wait_until(lambda: cache.stats().journal["replays"] >= 7 and cache.stats().journal["pending"] == 0)
    wait_until(lambda: reader.get("kept", read_quorum="one")[0] == "kept")
    assert reader.get_many([*stale, "created"], read_quorum="one") == {}
    assert [reader.get_value(key) for key in ("put", "versioned", "counted")] == ["new", "new", 1]
    assert site.connect().namespace("shop").get("row") == (None, -1)


@pytest.mark.parametrize("old_tags", [[], ["rows"]])
def test_tagged_set_that_a_restart_has_lost_is_a_miss(site, old_tags):
    cache, reader = site.connect(), site.connect(near=None)
    cache.set("kept", "kept")
    cache.set("row", "old", 600, tags=old_tags)
    site.ask("SAVE")
    assert cache.set("row", "new", 600, tags=["rows"])

    restart(site)
    wait_until(lambda: cache.stats().journal["replays"] > 0 and cache.stats().journal["pending"] == 0)
    wait_until(lambda: reader.get_value("kept") == "kept")
    assert reader.get("row") == (None, -1)


def test_clear_is_replayed(site):
    cache = site.connect()
    cache.put("row", "old")
    site.ask("SAVE")
    cache.clear()
    restart(site)
    wait_until(lambda: cache.stats().journal["replays"] > 0 or cache.get("row", read_quorum="one")[1] < 0)
    late = site.connect(near=None)
    wait_until(lambda: late.get("row") == (None, -1))


def test_result_is_a_miss_when_the_journal_has_dropped_what_a_restart_lost(site):
    cache = site.connect()
    cache.put("session", "kept")
    cache.get_or_compute("row", lambda: "old", ttl=600)
    site.ask("SAVE")
    cache.remove("row")
    cache.remove_many(f"{number:01000}" for number in range(9000))
    journal = cache.stats().journal
    assert (journal["overflows"] > 0, 7 << 20 < journal["bytes"] <= 8 << 20) == (True, True)
    restart(site)
    wait_until(lambda: cache.get_value("session") == "kept")
    late = site.connect()
    assert (late.get_value("row"), late.get_value("session"), cache.stats().journal["clears"]) == (None, "kept", 0)


@pytest.mark.parametrize("reader_saw_restart", [True, False])
def test_removed_result_is_a_miss_after_a_restart_from_a_snapshot_although_its_remover_has_closed(
    site, style, reader_saw_restart
):
    with site.connect() as writer:
        writer.put("session", "kept")
        writer.get_or_compute("price", lambda: "old", ttl=600)
        wait_until(lambda: all(site.ask("HGET", METADATA, "epoch")))
        site.ask("SAVE")
        writer.remove("price")
    reader = site.connect() if reader_saw_restart else None
    restart(site)
    reader = reader or site.connect()
    view, compute = style.of(reader), style.function(lambda: "new")

    def is_cached():
        assert style.run(view.get_or_compute("price", compute, ttl=600)) == "new"
        return reader.get_value("price") == "new"

    wait_until(is_cached)
    wait_until(lambda: reader.get_value("session") == "kept")


def test_restart_with_an_append_only_file_keeps_counters_and_results(start, size):
    site = start(size, "--appendonly", "yes", "--appendfsync", "always")
    cache = site.connect(near=None)
    for number in range(20):
        cache.incr(f"counter:{number}", number, ttl=600)
        cache.incr(f"counter:{number}", ttl=600)
    cache.put("session", "kept")
    cache.get_or_compute("price", lambda: "kept", ttl=600)
    site.wait_for_checkpoint(cache)
    site.restart_with_unknown_checkpoints()
    wait_until(lambda: cache.stats().journal["replays"] > 0 and cache.stats().journal["pending"] == 0)
    wait_until_live(cache)
    assert [cache.get_value(f"counter:{number}") for number in range(20)] == list(range(1, 21))
    assert cache.get_value("session") == "kept"
    wait_until(lambda: cache.get_value("price") == "kept")


def turn_append_only_file_on(site):
    site.ask("CONFIG", "SET", "appendonly", "yes")
    wait_until(lambda: all(b"aof_rewrite_in_progress:0" in info for info in site.ask("INFO", "persistence")))


def restore_snapshot_with_an_invalidated_price(site):
    with site.connect() as writer:
        writer.put("session", "kept")
        writer.get_or_compute("price", lambda: "old", ttl=600)
        wait_until(lambda: all(site.ask("HGET", METADATA, "epoch")))
        site.ask("SAVE")
        writer.remove("price")
    restart(site)


@pytest.mark.parametrize("is_file_complete", [True, False])
def test_result_is_a_miss_when_the_append_only_file_is_turned_on_after_a_restore(site, is_file_complete):
    restore_snapshot_with_an_invalidated_price(site)
    if is_file_complete:
        turn_append_only_file_on(site)
    else:
        site.ask("CONFIG", "SET", "rdb-key-save-delay", 1_000_000)
        site.ask("CONFIG", "SET", "appendonly", "yes")

    reader = site.connect()
    wait_until(lambda: reader.stats().epochs["restart"] > 0)
    assert reader.get_or_compute("price", lambda: "new", ttl=600) == "new"
    wait_until(lambda: reader.get_value("session") == "kept")
    # This ends the process that writes the file.
    site.ask("CONFIG", "SET", "appendonly", "no")


def test_first_process_after_a_restart_from_an_append_only_file_warns_of_backups(start, caplog):
    site = start(1)
    restore_snapshot_with_an_invalidated_price(site)
    turn_append_only_file_on(site)
    site.servers[0].options = ("--appendonly", "yes")
    restart(site)

    reader = site.connect()
    wait_until(lambda: reader.get_value("session") == "kept" and "comes from a backup, call clear()" in caplog.text)


def test_stored_value_is_no_miss_during_the_quarantine(start, style):
    site = start(1)
    # The wait is not a request's, so it must end long before this timeout, which is beyond the hang guard.
    cache = site.connect(near=None, timeout=600)
    cache.put("session", "kept")
    site.restart_with_unknown_checkpoints()
    wait_until(lambda: cache.stats().journal["replays"] > 0)
    assert style.run(style.of(cache).get_value("session")) == "kept"


def test_counter_that_began_as_a_result_survives_a_new_epoch(start):
    site = start(1)
    cache = site.connect(near=None)
    cache.get_or_compute("price", int, ttl=600)
    cache.get_or_compute("attempts", int, ttl=600)
    cache.incr("attempts")
    cache.put("session", "kept")
    site.ask("SAVE")
    restart(site)
    wait_until(lambda: cache.get_value("session") == "kept")
    assert (cache.get_value("price"), cache.get_value("attempts")) == (None, 1)


@pytest.mark.parametrize(("on_data_loss", "expected"), [("clear", None), ("replay", "saved")])
def test_on_data_loss_applies_to_a_restart_that_happened_while_no_client_was_running(site, on_data_loss, expected):
    with site.connect(on_data_loss=on_data_loss) as cache:
        cache.put("row", "saved")
        assert cache.get("row")[0] == "saved"
    site.ask("SAVE")
    restart(site)
    first = site.connect(on_data_loss=on_data_loss)
    assert first.get("row")[0] == expected
    first.put("later", 1)
    assert site.connect(on_data_loss=on_data_loss).get("later")[0] == 1


def test_on_data_loss_clear_also_acts_in_a_running_client(site):
    cache = site.connect(on_data_loss="clear", near=None)
    cache.put("row", "old")
    site.ask("SAVE")
    with site.connect() as short_lived:
        short_lived.remove("row")
    restart(site)
    wait_until(lambda: cache.get("row")[1] >= 0 or site.ask("EXISTS", "dcc:row") == [0] * len(site.servers))
    wait_until_live(cache)
    assert cache.get("row") == (None, -1)


def test_on_data_loss_is_validated(start):
    url = start(1).servers[0].url
    with pytest.raises(ValueError, match='"replay" or "clear"'):
        Cache.connect(url, on_data_loss="flush")
    with pytest.raises(TypeError, match="on_data_loss"):
        Cache.connect(url, on_data_loss=True)


def test_journal_is_reported_in_stats_and_metrics(site):
    cache = site.connect()
    cache.put("row", bytes(100_000))
    cache.remove("other")
    cache.get_or_compute("computed", int, ttl=60)
    journal = cache.stats().journal
    assert 0 < journal["bytes"] < 1000
    counters = dict.fromkeys(("retries", "replays", "overflows", "clears"), 0)
    assert journal == {"entries": 2, "bytes": journal["bytes"], "pending": 0} | counters
    assert {line for line in cache.metrics().splitlines() if line.startswith("dcc_journal")} == {
        "dcc_journal_entries 2",
        f"dcc_journal_used_bytes {journal['bytes']}",
        "dcc_journal_pending 0",
        *(f"dcc_journal_{name}_total 0" for name in counters),
    }
    with Cache(nodes=1) as in_process:
        assert in_process.stats().journal is None


def test_swapdb_reaches_the_near_cache_and_drops_only_results(start, connect, caplog):
    site = start(1)
    url, cache = site.servers[0].url, site.connect()
    with connect(f"{url}?db=1") as job:
        job.put("price", "new")
        job.get_or_compute("page", lambda: "old", ttl=600)
    cache.put("price", "old")
    wait_until(lambda: site.ask("HGET", METADATA, "epoch")[0])
    cache.sync()
    assert [cache.get_value("price") for _ in range(3)] == ["old"] * 3
    site.ask("SWAPDB", 0, 1)
    wait_until(lambda: (cache.get_value("price"), cache.get_value("page")) == ("new", None))
    wait_until(lambda: cache.stats().epochs["swap"] > 0 and "new epoch (swap)" in caplog.text)
