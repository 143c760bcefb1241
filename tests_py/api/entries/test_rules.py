"""Rules of the operations on keys that the model leaves out: TTLs, types, unreadable values and old snapshots."""

import contextvars
import weakref

import pytest

from distributed_consistent_cache import Cache, ManualClock
from distributed_consistent_cache._backends.tracked import track
from distributed_consistent_cache._drivers.sync_driver import SyncDriver, run_sync
from distributed_consistent_cache._transactions.state import Transaction
from distributed_consistent_cache.contrib.django._operations import Operations

YEAR_SECONDS = 365 * 86_400


def as_other_caller(function, *args):
    return contextvars.Context().run(function, *args)


class Unreadable:
    def __reduce__(self):
        return int, ("no number",)


def test_an_add_after_a_miss_loses_to_a_delete():
    def cache_and_delete_a_row():
        cache.get_value("key")
        assert cache.add("key", {"role": "admin"})
        cache.delete("key")

    with Cache(1, guard_sets=True) as cache:
        cache.get_value("key")
        as_other_caller(cache_and_delete_a_row)
        assert not cache.add("key", {"role": "admin"})
        assert cache.add("key", {"role": "guest"})


@pytest.mark.parametrize("write", ["set", "add", "put", "replace", "incr"])
def test_a_namespace_outlives_the_ttl_of_each_write(write):
    clock = ManualClock()
    with Cache(1, clock=clock) as cache:
        users = cache.namespace("users")
        users.put("key" if write == "replace" else "other", 0, ttl=1)
        assert getattr(users, write)("key", 7, ttl=50 * YEAR_SECONDS)

        clock.advance(49 * YEAR_SECONDS)
        assert users.get_value("key") == 7


def test_incr_keeps_the_ttl_of_a_counter():
    with Cache(1, clock=ManualClock()) as cache:
        assert (cache.incr("key", ttl=60), cache.incr("key", ttl=3600)) == (1, 2)
        assert cache.ttl("key") == 60


def test_incr_refuses_a_value_that_is_no_int():
    with Cache(1) as cache:
        cache.put("key", 1.5)
        with pytest.raises(TypeError, match="float, not int"):
            cache.incr("key")
        assert cache.get_value("key") == 1.5


def test_a_set_from_an_old_snapshot_loses_to_a_delete_behind_a_refill():
    lags = weakref.WeakKeyDictionary()
    reader = contextvars.Context()
    with Cache(1) as cache:
        track(cache, lags, 0)
        reader.run(Transaction(lags, cache).enter)
        cache.delete("key")
        cache.set("key", "new")

        assert not reader.run(cache.set, "key", "new")
        assert cache.get_value("key") == "new"

        # Either value may be the older one.
        assert not reader.run(cache.set, "key", "other")
        assert cache.get_value("key") is None


def test_django_treats_an_unreadable_value_as_absent():
    with Cache(1) as cache:
        operations = Operations(SyncDriver(cache))
        cache.put("key", Unreadable())

        # Only `touch` does not read it.
        assert run_sync(operations.touch("key", 60))
        assert not run_sync(operations.replace("key", 1, 60))
        assert run_sync(operations.add("key", 2, 60))
        assert cache.get_value("key") == 2


def test_a_new_cache_inherits_no_lock_from_a_freed_one_with_its_id():
    def lose_an_add_and_then_take_a_lock():
        with Cache(1, guard_sets=True, gossip_interval=None) as cache:
            cache.get_value("key")
            as_other_caller(cache.delete, "key")
            assert not cache.add("key", ["row"])
            assert cache.add("key", "token")

    # The allocator soon reuses an address.
    for _ in range(20):
        as_other_caller(lose_an_add_and_then_take_a_lock)
