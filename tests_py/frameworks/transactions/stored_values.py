"""Sessions, counters, codes and locks in a tracked cache, for every synchronous framework. See `common.py`."""

import contextlib
import logging

import pytest

from distributed_consistent_cache import Cache, ManualClock, testing
from distributed_consistent_cache._backends import ending

from .databases import READ, WRITE, RollbackError

DELETES = {
    "delete": lambda cache: cache.delete("key"),
    "remove_many": lambda cache: cache.remove_many(["key"]),
    "pop": lambda cache: cache.pop("key"),
    "clear": lambda cache: cache.clear(),
}
STORES = {
    "set": lambda cache: cache.set("key", 2, 7200),
    "put_many": lambda cache: cache.put_many({"key": 2}, ttl=7200) == [],
    "add": lambda cache: cache.add("key", 2, 7200),
    "incr": lambda cache: cache.incr("key", 2, ttl=7200),
}


def scopes(cache):
    return cache, cache.namespace("outer"), cache.namespace("outer").namespace("inner")


class StoredValueCases:
    def test_set_before_any_sql_write_is_stored_at_once_and_survives_a_rollback(self, db, cache):
        db.track(cache)
        with db.rolled_back() as current:
            current.run(READ)
            assert cache.set("attempts", 1)
            assert db.elsewhere(cache.get_value, "attempts") == 1
            current.run(WRITE)
        assert cache.get_value("attempts") == 1

    @pytest.mark.parametrize("lag", [0, 300])
    def test_set_before_the_first_sql_write_replaces_a_value_stored_since_the_transaction_began(self, db, cache, lag):
        db.track(cache, lag=lag)
        with db.transaction() as current:
            current.run(READ)
            for number in range(3):
                db.elsewhere(cache.set, "key", "other")
                assert cache.set("key", number)
                assert db.elsewhere(cache.get_value, "key") == number

    @pytest.mark.parametrize("is_refilled", [False, True])
    def test_set_before_any_sql_write_loses_to_a_delete_by_another_context(self, db, cache, is_refilled):
        db.track(cache)
        for scope in scopes(cache):
            for name, delete in DELETES.items():
                scope.set("key", "old")
                with db.transaction() as current:
                    current.run(READ)
                    db.elsewhere(delete, scope)
                    if is_refilled:
                        db.elsewhere(scope.set, "key", "new")
                    results = scope.set("key", "old"), scope.put("key", "old", cache.now()), scope.put_many({"key": 0})
                assert results == (False, False, ["key"]), (scope, name)
                assert scope.get_value("key") is None, (scope, name)

    @pytest.mark.parametrize(("lag", "is_stored"), [(0, True), (300, False)])
    def test_set_loses_to_an_earlier_delete_only_within_the_lag(self, db, cache, lag, is_stored):
        db.track(cache, lag=lag)
        db.elsewhere(cache.delete, "key")
        with db.transaction():
            assert cache.set("key", 1) is is_stored

    def test_set_does_not_lose_to_its_own_delete_within_the_lag(self, db, cache):
        db.track(cache, lag=300)
        for name, delete in DELETES.items():
            delete(cache)
            with db.transaction():
                assert cache.set("key", name), name
        with db.transaction() as current:
            current.run(WRITE)
            cache.delete("key")
        with db.transaction():
            assert cache.set("key", "after the repeat")

    def test_set_after_its_own_delete_still_loses_to_a_later_one(self, db, cache):
        db.track(cache)
        with db.transaction():
            cache.delete("key")
            db.elsewhere(cache.delete, "key")
            assert not cache.set("key", 1)

    @pytest.mark.parametrize("write_at", [None, 0, 1, 2])
    def test_value_stored_after_its_own_delete_is_there_after_the_commit(self, db, cache, write_at):
        db.track(cache)
        for scope in scopes(cache):
            for delete_name, delete in DELETES.items():
                for store_name, store in STORES.items():
                    scope.set("key", 1)
                    with db.transaction() as current:
                        for position, step in enumerate((delete, store, lambda scope: scope.get("key"))):
                            if position == write_at:
                                current.run(WRITE)
                            step(scope)
                        assert scope.get_value("key") == 2, (scope, delete_name, store_name)
                    assert scope.get_value("key") == 2, (scope, delete_name, store_name)
                    assert 3600 < scope.ttl("key") <= 7200

    def test_repeated_clear_removes_what_others_have_filled_before_the_commit(self, db, cache):
        db.track(cache)
        for scope in scopes(cache):
            with db.transaction() as current:
                current.run(WRITE)
                scope.clear()
                db.elsewhere(scope.set, "row", "old")
            assert scope.get_value("row") is None, scope

    def test_delete_is_repeated_only_if_the_database_has_changed(self, db, cache):
        db.track(cache)
        for end, sql, expected in (
            (db.transaction, READ, 1),
            (db.rolled_back, WRITE, 1),
            (db.transaction, WRITE, None),
        ):
            for name, delete in DELETES.items():
                with end() as current:
                    delete(cache)
                    current.run(sql)
                    db.elsewhere(cache.set, "key", 1)
                assert cache.get_value("key") == expected, (name, end, sql)

    def test_savepoint_rollback_restores_the_earlier_set(self, db, cache):
        db.track(cache)
        cache.set("untouched", "old")
        with db.transaction() as current:
            current.run(WRITE)
            cache.set("key", "first")
            with contextlib.suppress(RollbackError), current.savepoint():
                cache.put_many({"key": "second", "untouched": "new"})
                raise RollbackError
            assert (cache.get_value("key"), cache.get_value("untouched")) == ("first", "old")
        assert (cache.get_value("key"), cache.get_value("untouched")) == ("first", "old")

    def test_deferred_set_wins_over_other_writes_and_deletes_made_before_its_commit(self, db, cache):
        db.track(cache)
        for name, change in (DELETES | STORES).items():
            cache.delete("key")
            with db.transaction() as current:
                current.run(WRITE)
                cache.set("key", "committed")
                db.elsewhere(change, cache)
            assert cache.get_value("key") == "committed", name

    @pytest.mark.parametrize(
        ("meanwhile", "expected"), [("fill", "first"), ("commit", "second"), ("delete", None), ("refill", "refilled")]
    )
    def test_deferred_set_is_dated_just_before_its_commit(self, db, cache, monkeypatch, meanwhile, expected):
        db.track(cache)
        run_now = ending.run_now

        def commit(value):
            with db.transaction() as current:
                current.run(WRITE)
                cache.set("key", value)

        def other():
            if meanwhile == "fill":
                cache.get_or_compute("key", lambda: "from the old row", ttl=60)
            elif meanwhile == "commit":
                commit("second")
            else:
                cache.delete("key")
                if meanwhile == "refill":
                    cache.set("key", "refilled")

        def pause_after_commit(endings):
            if endings:
                monkeypatch.setattr(ending, "run_now", run_now)
                db.elsewhere(other)
            run_now(endings)

        monkeypatch.setattr(ending, "run_now", pause_after_commit)
        commit("first")
        assert cache.get_value("key") == expected

    def test_ttl_of_a_deferred_set_counts_from_the_call(self, db, place):
        clock = ManualClock()
        with Cache(nodes=1, clock=clock, default_ttl=100) as cache:
            db.track(cache)
            cache.set("short", "old", 1000)
            with db.transaction() as current:
                current.run(WRITE)
                cache.set("long", 1, 60)
                cache.set("default", 1)
                cache.set("short", "new", 5)
                clock.advance(10)
                assert (cache.ttl("long"), cache.get_value("short")) == (50, None)
            assert (cache.ttl("long"), cache.ttl("default")) == (50, 90)
            clock.advance(0.001)
            assert cache.get_value("short") is None

    @pytest.mark.parametrize("taken", ["inside", "before", "by another context", "after a miss and a query"])
    @pytest.mark.parametrize("is_renewed", [False, True])
    def test_release_of_a_lock_leaves_the_next_holder_alone(self, db, cache, taken, is_renewed):
        db.track(cache)
        if taken == "before":
            assert cache.add("lock", "held", 600)
        elif taken == "by another context":
            assert db.elsewhere(cache.add, "lock", "held", 600)
        with db.transaction() as current:
            if taken == "after a miss and a query":
                assert cache.get_value("lock") is None
                current.run(READ)
            assert cache.add("lock", "held", 600) is (taken in ("inside", "after a miss and a query"))
            if is_renewed:
                cache.set("lock", "held", 900)
            current.run(WRITE)
            cache.delete("lock")
            cache.delete("lock")
            assert db.elsewhere(cache.add, "lock", "held", 600)
        assert not cache.add("lock", "held", 600)

    def test_row_that_was_cached_with_add_is_deleted_again_after_the_commit(self, db, cache):
        db.track(cache)

        def fill(current):
            if not read("row"):
                cache.get("another key")
                cache.add("row", current.run(READ), 600)

        for read in (cache.get_value, cache.__contains__, lambda key: cache.get_many([key])):
            db.call(fill)
            with db.transaction() as current:
                current.run(WRITE)
                cache.delete("row")
                db.elsewhere(db.call, fill)
            assert cache.get_value("row") is None, read

    def test_delete_is_repeated_at_commit_even_if_the_key_was_once_used_as_a_lock(self, db, cache):
        db.track(cache)
        cache.add("key", 1)
        cache.delete("key")
        with db.transaction() as current:
            current.run(WRITE)
            cache.delete("key")
            db.elsewhere(lambda: cache.get_or_compute("key", lambda: "old", ttl=600))
        assert cache.get_value("key") is None

    def test_deferred_set_that_has_expired_spares_a_later_value(self, db, place):
        clock = ManualClock()
        with Cache(nodes=1, clock=clock) as cache:
            db.track(cache)
            with db.transaction() as current:
                current.run(WRITE)
                cache.set("key", "short", 5)
                clock.advance(10)
                db.elsewhere(cache.set, "key", "later")
            assert cache.get_value("key") == "later"

    def test_immediate_and_deferred_sets_go_through_the_overridden_put_of_a_subclass(self, db, place):
        class Shouting(Cache):
            def put(self, key, value, *args, **kwargs):
                return super().put(key, value.upper(), *args, **kwargs)

        with Shouting(nodes=1) as cache:
            db.track(cache)
            with db.transaction() as current:
                db.elsewhere(cache.delete, "deleted")
                assert (cache.set("deleted", "a"), cache.set("at once", "b")) == (False, True)
                current.run(WRITE)
                cache.set("deferred", "c")
            assert [cache.get_value(key) for key in ("deleted", "at once", "deferred")] == [None, "B", "C"]

    def test_bookkeeping_adds_no_visible_key(self, db, cache):
        db.track(cache)
        with db.transaction() as current:
            current.run(WRITE)
            cache.add("lock", 1)
            cache.delete("deleted")
            cache.set("set", 1)
        assert sorted(cache) == ["lock", "set"]

    def test_outage_is_logged_once_for_many_commits(self, db, cache, caplog, monkeypatch):
        db.track(cache)
        monkeypatch.setattr(ending, "_next_log_at", {})
        monkeypatch.setattr(ending, "_LOG_INTERVAL_SECONDS", 3600)
        with caplog.at_level(logging.ERROR), testing.failing(cache):
            for number in range(20):
                with db.transaction() as current:
                    current.run(WRITE)
                    cache.set("key", number)
        assert sum("a transaction has ended" in message for message in caplog.messages) == 1

    def test_failed_statement_drops_a_set_only_if_it_aborts_the_transaction(self, db, cache):
        db.track(cache)
        before = db.value()
        with db.transaction() as current:
            current.run(WRITE)
            cache.set("key", "committed")
            with pytest.raises(Exception, match=r"(?i)unique"):
                current.run("INSERT INTO counter VALUES (1, 0)")
        assert (db.value() - before, cache.get_value("key")) == ((1, "committed") if db.kind == "sqlite" else (0, None))
