"""A server that restarts from a snapshot does not bring invalidated values back."""

import pytest

import outside
from distributed_consistent_cache import Cache
from helpers import wait_until

from .conftest import wait_until_live

pytestmark = outside.needs("server")


def restart(site):
    with site.down():
        pass


def test_invalidations_are_replayed_and_other_entries_stay(site, style):
    cache, reader = site.connect(), site.connect()
    view, stale = style.of(cache), ["removed", "put", "counted", "tagged", "versioned", "refreshed"]
    source = ["old"]
    memoized = view.memoize(style.function(lambda: source[0]))
    style.run(memoized())
    cache.put_many({"removed": "old", "put": "old", "counted": 1, "kept": "kept"})
    cache.put("versioned", "old", 7)
    cache.get_or_compute("tagged", lambda: "old", tags=["rows"], ttl=60)
    cache.namespace("shop").put("row", "old")
    site.ask("SAVE")
    source[0] = "new"
    for call in (
        lambda: view.remove("removed"),
        lambda: view.put("put", "new"),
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
    assert reader.get_many(stale, read_quorum="one") == {}
    assert site.connect().namespace("shop").get("row") == (None, -1)


def test_clear_is_replayed(site):
    cache = site.connect()
    cache.put("row", "old")
    site.ask("SAVE")
    cache.clear()
    restart(site)
    wait_until(lambda: cache.stats().journal["replays"] > 0 or cache.get("row", read_quorum="one")[1] < 0)
    late = site.connect(near=None)
    wait_until(lambda: late.get("row") == (None, -1))


def test_cache_is_cleared_when_the_journal_has_dropped_what_a_restart_lost(site):
    cache = site.connect()
    cache.put("row", "old")
    site.ask("SAVE")
    cache.remove("row")
    cache.remove_many(f"{number:01000}" for number in range(9000))
    journal = cache.stats().journal
    assert (journal["overflows"] > 0, journal["clears"], 7 << 20 < journal["bytes"] <= 8 << 20) == (True, 0, True)
    restart(site)
    wait_until(lambda: cache.stats().journal["clears"] > 0)
    assert site.connect().get("row") == (None, -1)


@pytest.mark.parametrize(("on_data_loss", "expected"), [("clear", None), ("replay", "saved")])
def test_on_data_loss_decides_about_a_snapshot_that_no_client_outlived(site, on_data_loss, expected):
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
