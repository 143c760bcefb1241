"""An invalidation that fails is delivered when the servers are back."""

import pytest

import outside
from distributed_consistent_cache import CacheError
from helpers import wait_until

from .conftest import wait_until_live

pytestmark = [outside.needs("server"), pytest.mark.slow]


def settle(writer, reader):
    wait_until(lambda: writer.stats().journal["pending"] == 0)
    wait_until_live(writer)
    wait_until_live(reader)


def test_failed_clear_is_retried(site, style):
    cache, reader = site.connect(), site.connect(near=None)
    cache.put("row", "old")
    with site.unreachable(), pytest.raises(CacheError):
        style.run(style.of(cache).clear())
    assert cache.get("row") == (None, -1)
    wait_until(lambda: cache.stats().journal["clears"] == 1)
    settle(cache, reader)
    wait_until(lambda: reader.get("row") == (None, -1), seconds=5)


def test_refused_put_hides_the_old_value_and_its_retry_spares_a_later_write(site):
    cache, other = site.connect(), site.connect(near=None)
    cache.put_many({"row": "old", "written again": "old"}, 1)
    assert cache.get("row") == ("old", 1)
    site.ask("CONFIG", "SET", "min-replicas-to-write", 1)
    for key in ("row", "written again"):
        with pytest.raises(CacheError):
            cache.put(key, "new", 2)
    assert cache.get("row") == (None, -1)
    site.ask("CONFIG", "SET", "min-replicas-to-write", 0)
    assert other.put("written again", "newest", 3)
    settle(cache, other)
    assert other.get_many(["row", "written again"]) == {"written again": ("newest", 3)}
    assert cache.put("row", "new", 2)
