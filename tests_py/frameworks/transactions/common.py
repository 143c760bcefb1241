"""The cases that hold for every synchronous framework. A subclass's module provides the fixture `db`."""

import contextlib

import pytest

from .databases import READ, WRITE, RollbackError
from .races import INVALIDATIONS, RACES, memoized_read, read_from_old_snapshot


def wrong_results(db, cache):
    """Run each race with each kind of invalidation, and return those that leave a wrong value."""
    wrong = set()
    for race in RACES:
        for how in INVALIDATIONS:
            read, invalidate = memoized_read(cache, how)
            race(db, read, invalidate, db.elsewhere)
            if db.call(read) != db.value():
                wrong.add((race, how))
            hits = read.cache_info().hits
            db.call(read)
            assert read.cache_info().hits == hits + 1, f"nothing is cached after {race.__name__} with {how}"
    return wrong


class Cases:
    def test_races_leave_no_wrong_value_when_tracked(self, db, cache):
        db.track(cache)
        assert wrong_results(db, cache) == set()

    def test_races_leave_wrong_values_when_not_tracked(self, db, cache):
        possible = [race for race in RACES if db.has_snapshots or race is not read_from_old_snapshot]
        assert wrong_results(db, cache) == {(race, how) for race in possible for how in INVALIDATIONS}

    def test_read_only_transaction_fills_the_cache_before_it_ends(self, db, cache):
        db.track(cache)
        read, _ = memoized_read(cache)
        with db.rolled_back() as current:
            assert read(current) == read(current) == db.elsewhere(db.call, read) == current.run(READ)
        assert (read.cache_info().hits, read.cache_info().misses) == (2, 1)

    def test_transaction_sees_its_own_write_and_others_do_not(self, db, cache):
        db.track(cache)
        read, _ = memoized_read(cache)
        before = db.call(read)
        with db.transaction() as current:
            current.run(WRITE)
            assert (read(current), db.elsewhere(db.call, read)) == (before + 1, before)

    def test_set_is_private_until_the_commit_and_dropped_by_a_rollback(self, db, cache):
        db.track(cache)
        with db.transaction() as current:
            current.run(WRITE)
            cache.set("key", "committed")
            assert (cache.get_value("key"), db.elsewhere(cache.get_value, "key")) == ("committed", None)
        assert cache.get_value("key") == "committed"
        with db.rolled_back() as current:
            current.run(WRITE)
            cache.set("key", "rolled back")
        assert cache.get_value("key") == "committed"

    def test_savepoint_rollback_drops_only_its_own_values(self, db, cache):
        db.track(cache)
        read, _ = memoized_read(cache)
        with db.transaction() as current:
            current.run(WRITE)
            cache.set("before", 1)
            with current.savepoint():
                cache.set("released", 1)
            with contextlib.suppress(RollbackError), current.savepoint():
                current.run(WRITE)
                read(current)
                cache.set("rolled back", 1)
                raise RollbackError
            assert read(current) == current.run(READ)
            assert db.elsewhere(cache.get_many, ["before", "released"]) == {}
        assert set(cache.get_many(["before", "released", "rolled back"])) == {"before", "released"}
        assert db.call(read) == db.value()

    def test_invalidation_in_a_savepoint_is_repeated_after_the_outer_commit(self, db, cache):
        db.track(cache)
        read, invalidate = memoized_read(cache)
        with db.transaction() as current:
            with current.savepoint():
                current.run(WRITE)
                invalidate()
            db.elsewhere(db.call, read)
        assert db.call(read) == db.value()

    def test_several_databases_publish_a_set_when_the_last_one_commits(self, db, other_db, cache):
        db.track(cache)
        other_db.track(cache)
        for end, expected in ((db.rolled_back, None), (db.transaction, 1)):
            with end() as outer:
                outer.run(WRITE)
                with other_db.transaction() as inner:
                    inner.run(WRITE)
                    cache.set(end.__name__, 1)
                assert db.elsewhere(cache.get_value, end.__name__) is None
            assert cache.get_value(end.__name__) == expected

    def test_set_does_not_wait_for_a_database_that_was_only_read(self, db, other_db, cache):
        db.track(cache)
        other_db.track(cache)
        cache.set("key", "old")
        with db.rolled_back():
            with other_db.transaction() as inner:
                inner.run(WRITE)
                cache.set("key", "new")
            assert (cache.get_value("key"), db.elsewhere(cache.get_value, "key")) == ("new", "new")
        assert cache.get_value("key") == "new"

    def test_several_databases_repeat_an_invalidation_after_each_commit(self, db, other_db, cache):
        db.track(cache)
        other_db.track(cache)
        read, invalidate = memoized_read(cache)
        with db.transaction() as outer:
            outer.run(WRITE)
            with other_db.transaction() as inner:
                inner.run(WRITE)
                invalidate()
            db.elsewhere(db.call, read)
        assert db.call(read) == db.value()

    @pytest.mark.parametrize(("lag", "hits"), [(0, 1), (300, 0)])
    def test_result_loses_to_an_invalidation_within_the_lag(self, db, cache, lag, hits):
        db.track(cache, lag=lag)
        for how in INVALIDATIONS:
            read, invalidate = memoized_read(cache, how)
            invalidate()
            assert db.call(read) == db.call(read) == db.value()
            assert read.cache_info().hits == hits, how

    def test_lag_does_not_stop_a_fill_without_an_invalidation(self, db, cache):
        db.track(cache, lag=300)
        for how in INVALIDATIONS:
            read, _ = memoized_read(cache, how)
            assert db.call(read) == db.call(read)
            assert read.cache_info().hits == 1, how
