"""A server that restarts from a snapshot does not bring invalidated values back."""

import pytest

import outside
from distributed_consistent_cache import Cache
from helpers import wait_until

from .conftest import wait_until_live

pytestmark = [outside.needs("server"), pytest.mark.slow]


def restart(site):
    with site.down():
        pass


def test_clear_is_replayed(site):
    cache = site.connect()
    cache.put("row", "old")
    site.ask("SAVE")
    cache.clear()
    restart(site)
    wait_until(lambda: cache.stats().journal["replays"] > 0 or cache.get("row", read_quorum="one")[1] < 0)
    late = site.connect(near=None)
    wait_until(lambda: late.get("row") == (None, -1), seconds=5)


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
