"""Rows with their own versions: ties, and mixes with `set`, `delete` and `get_or_compute`."""

import logging
import pickle
import runpy
import time

import pytest

from distributed_consistent_cache import CacheError, testing
from support.helpers import wait_until
from support.paths import TESTS

DAY_US = 86_400_000_000

# Each turns the time in microseconds into a row's first timestamp.
SHAPES = {
    "version": lambda _: 5,
    "seconds": lambda now: now // 1_000_000,
    "milliseconds": lambda now: now // 1000,
    "past-microseconds": lambda now: now - DAY_US,
    "current-microseconds": lambda now: now - 100_000,
    "future-microseconds": lambda now: now + DAY_US,
    "nanoseconds": lambda now: now * 1000,
}


@pytest.fixture(params=SHAPES)
def first(request):
    return SHAPES[request.param](time.time_ns() // 1000)


def test_the_later_of_two_puts_with_one_timestamp_wins(cache, style, first):
    for target in (style.of(cache), style.of(cache).namespace("shop")):
        for change, ttl in enumerate([None, None, 60, 30, None, 90, 90, None]):
            assert style.run(target.put("row", change, first, ttl=ttl))
            assert style.run(target.get("row")) == (change, first)

        assert style.run(target.remove("row", first))
        assert not style.run(target.put("row", "a remove wins the tie", first))


def test_a_batch_keeps_the_last_change_of_each_row(cache, style, first):
    rows = [(f"row:{row}", (row, change), first) for change in range(5) for row in range(70)]

    assert style.run(style.of(cache).put_many(rows)) == []
    assert cache.get_many(f"row:{row}" for row in range(70)) == {f"row:{row}": ((row, 4), first) for row in range(70)}


def test_a_lower_timestamp_changes_nothing_on_a_key_that_has_only_versions(cache, first):
    cache.put("kept", "new", first)
    cache.put("gone", "row", first)
    cache.remove("gone", first + 1)

    for late in (1, first - 1):
        assert cache.put_many({"kept": "old", "gone": "old"}, late) == ["kept", "gone"]
        assert cache.remove_many(["kept", "gone"], late) == 0
    assert (cache.get("kept"), cache.get("gone")) == (("new", first), (None, -1))
    assert cache.put("gone", "again", first + 2)


@pytest.mark.parametrize("how", ["put", "put_many", "remove", "remove_many"])
@pytest.mark.parametrize("dated_by", ["get_or_compute", "set", "add", "as_of", "incr"])
def test_a_version_invalidates_a_value_that_the_cache_has_dated(cache, style, dated_by, how):
    store = {
        "get_or_compute": lambda: cache.get_or_compute("row", lambda: 1, ttl=60),
        "set": lambda: cache.set("row", 1),
        "add": lambda: cache.add("row", 1),
        "as_of": lambda: cache.put_many([("row", 1, cache.now())]),
        "incr": lambda: cache.incr("row"),
    }
    target = style.of(cache)
    change = {
        "put": lambda: not style.run(target.put("row", 7, 7)),
        "put_many": lambda: style.run(target.put_many([("row", 7, 7)])) == ["row"],
        "remove": lambda: not style.run(target.remove("row", 7)),
        "remove_many": lambda: style.run(target.remove_many([("row", 7)])) == 0,
    }

    store[dated_by]()
    assert cache.get_value("row") == 1
    assert change[how]()
    assert not cache.put("row", 6, 6), "a late version"
    assert cache.get("row") == (None, -1)
    assert [cache.get_or_compute("row", lambda row=row: row, ttl=60) for row in (7, "loaded again")] == [7, 7]


@pytest.mark.parametrize("before", ["nothing", "delete", "invalidation"])
def test_a_version_cancels_a_running_computation(cache, first, before):
    if before == "delete":
        cache.delete("row")
    elif before == "invalidation":
        cache.set("row", "old")
        cache.remove("row", first)

    def load_outdated_row():
        cache.put("row", "new", first + 1)
        return "old"

    cache.get_or_compute("row", load_outdated_row, ttl=60)
    assert cache.get_value("row") in (None, "new")


def test_a_version_invalidates_the_results_that_have_used_its_row(cache):
    table = {"row": 1}

    def page():
        return cache.get_or_compute("page", lambda: [cache.get_or_compute("row", lambda: table["row"], ttl=60)], ttl=60)

    assert page() == [1]
    table["row"] = 2
    cache.put("row", 2, 2)
    assert page() == [2]


@pytest.mark.parametrize("how", ["delete", "remove_many"])
def test_a_deleted_version_can_be_put_again_but_no_older_one(cache, style, first, how):
    target = style.of(cache)
    for _ in range(40):
        assert style.run(target.put("row", "tea", first))
        assert style.run(target.delete("row") if how == "delete" else target.remove_many(["row"]))
        assert style.run(target.get("row")) == (None, -1)

    assert not cache.put("row", "older", first - 1)
    assert not cache.touch("row", 60)
    assert not cache.compare_and_put("row", "swapped", first)
    assert (len(cache), list(cache), cache.explain("row").reason) == (0, [], "removed")


@pytest.mark.filterwarnings("ignore:the snapshot has a timestamp in the future")
def test_a_restore_does_not_bring_a_deleted_version_back(cache, tmp_path, first):
    cache.put("row", "tea", first)
    cache.save(tmp_path / "before")
    cache.delete("row")

    cache.restore(tmp_path / "before")
    assert cache.get("row") == (None, -1)


@pytest.mark.parametrize(("change", "expected"), [("set", "new"), ("delete", "loaded again")])
def test_a_restored_write_invalidates_the_results_that_have_used_its_row(cache, make_cache, tmp_path, change, expected):
    def page(row):
        return cache.get_or_compute("page", lambda: cache.get_or_compute("row", lambda: row, ttl=600), ttl=600)

    assert page("old") == page("unused") == "old"
    with make_cache() as other:
        later = cache.now() + 1
        other.put("row", "new", later) if change == "set" else other.remove("row", later)
        other.save(tmp_path / "snapshot")

    cache.restore(tmp_path / "snapshot")
    assert page("loaded again") == expected


def test_a_snapshot_keeps_ties_deletes_and_who_dated_each_value(cache, reopen):
    for change in range(8):
        cache.put("tied", change, 5)
    cache.put("deleted", "tea", 5)
    cache.delete("deleted")
    cache.set("set", "old")

    reopened = reopen(cache)
    assert reopened.get("tied") == (7, 5)
    assert reopened.put_many([("deleted", "older", 4), ("set", "new", 5)]) == ["deleted", "set"]
    assert set(reopened) == {"tied"}


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_write_without_a_timestamp_always_takes_effect(cache, style, first, is_removed):
    keys = ["set", "many:1", "many:2", "tagged", "mapping", "computed", "added", "counted"]
    cache.put_many(dict.fromkeys(keys, "old"), first)
    cache.remove_many(keys if is_removed else keys[5:], first)
    target = style.of(cache)

    assert style.run(target.set("set", 1))
    assert style.run(target.put_many({"many:1": 1, "many:2": 1})) == []
    assert style.run(target.set("tagged", 1, tags=["tag"]))
    cache.mapping()["mapping"] = 1
    assert style.run(target.get_or_compute("computed", lambda: 1, ttl=60)) == 1
    assert style.run(target.add("added", 1))
    assert style.run(target.incr("counted")) == 1

    assert {key: cache.get_value(key) for key in keys} == dict.fromkeys(keys, 1)
    assert abs(cache.now() - time.time_ns() // 1000) < 60_000_000, "the clock has followed a caller's timestamp"


@pytest.mark.parametrize("guard_sets", [False, True])
def test_remove_many_takes_a_version_for_each_key(make_cache, style, guard_sets):
    cache = make_cache(guard_sets=guard_sets)
    for target in (style.of(cache), style.of(cache).namespace("shop")):
        style.run(target.put_many(dict.fromkeys("abcde", "row"), 5))

        assert style.run(target.remove_many([("a", 3), ("b", 8), "c", ("d", None)], 6)) == 3
        assert style.run(target.remove_many(iter([("a", 4), "e", ("absent", 2)]))) == 1

        puts = [("b", "late", 7), ("c", "next", 7), ("e", "row", 5), ("absent", "inserted", 3)]
        assert style.run(target.put_many(puts)) == ["b"]
        assert style.run(target.get("a")) == ("row", 5)


@pytest.mark.parametrize(
    ("entry", "error"), [(("b", "7"), TypeError), (("b", -1), ValueError), (("b", 1, 2), TypeError)]
)
def test_remove_many_stops_at_an_invalid_pair(cache, entry, error):
    cache.put_many(dict.fromkeys("abc", "row"), 5)

    with pytest.raises(error):
        cache.remove_many([("a", 6), entry, ("c", 6)])
    assert set(cache) == {"b", "c"}


@pytest.mark.parametrize("is_bulk", [False, True])
def test_a_clear_rejects_a_reading_of_the_clock_at_any_age(cache, is_bulk):
    now = cache.now()
    as_of = type(now)(now - DAY_US)
    cache.clear()

    assert cache.put_many([("report", "old", as_of)]) if is_bulk else not cache.put("report", "old", as_of)
    assert "report" not in cache


# Each changes the row, and has the value that is left.
CHANGES = {
    "delete": (lambda cache, _: cache.delete("row"), None),
    "remove": (lambda cache, first: cache.remove("row", first), None),
    "remove_many": (lambda cache, _: cache.remove_many(["row"]) is not None, None),
    "pop": (lambda cache, _: cache.pop("row"), None),
    "compare_and_remove": (lambda cache, first: cache.compare_and_remove("row", first), None),
    "compare_and_put": (lambda cache, first: cache.compare_and_put("row", 8, first), 8),
    "incr": (lambda cache, _: cache.incr("row"), 8),
    "set": (lambda cache, _: cache.set("row", 8), 8),
    "touch": (lambda cache, _: cache.touch("row", 600), 7),
}


def test_a_row_from_before_a_clear_can_be_put_and_changed_after_it(cache):
    first = cache.now() - DAY_US
    outcomes = {}
    for name, (change, _) in CHANGES.items():
        cache.clear()
        assert cache.put("row", 7, first)
        outcomes[name] = (bool(change(cache, first)), cache.get("row", read_quorum="all")[0])

    assert outcomes == {name: (True, left) for name, (_, left) in CHANGES.items()}


def test_a_recent_row_that_was_restored_after_a_clear_can_be_deleted(cache, tmp_path):
    cache.put("row", 7, time.time_ns() // 1000 - 300_000_000)
    cache.save(tmp_path / "rows")
    cache.clear()
    assert cache.restore(tmp_path / "rows").applied == 1

    assert cache.delete("row")
    assert cache.get("row", read_quorum="all") == (None, -1)


# Each offers a row's newer version, and returns whether the call's result is right: a clear rejects only a put.
NEWER_VERSIONS = {
    "put": lambda cache, changed: not cache.put("row", "new", changed),
    "put_many": lambda cache, changed: cache.put_many([("row", "new", changed)]) == ["row"],
    "remove": lambda cache, changed: cache.remove("row", changed),
    "remove_many": lambda cache, changed: cache.remove_many([("row", changed)]) == 1,
}


@pytest.mark.parametrize("call", NEWER_VERSIONS)
def test_a_version_from_just_before_a_clear_leaves_no_older_one(cache, call):
    changed = time.time_ns() // 1000 - 60_000_000
    cache.clear()
    assert cache.put("row", "old", changed - DAY_US)

    assert NEWER_VERSIONS[call](cache, changed)
    assert cache.get("row", read_quorum="all") == (None, -1)
    assert cache.get_or_compute("row", lambda: "loaded", ttl=60) == cache.get_value("row") == "loaded"


@pytest.mark.parametrize("call", NEWER_VERSIONS)
def test_a_version_from_just_before_a_clear_rejects_an_older_one_that_arrives_later(cache, call):
    changed = time.time_ns() // 1000 - 60_000_000
    cache.clear()
    NEWER_VERSIONS[call](cache, changed)

    assert not cache.put("row", "old", changed - DAY_US)
    assert cache.get("row", read_quorum="all") == (None, -1)
    assert cache.put("row", "newest", int(cache.now()))


@pytest.mark.parametrize("later_us", [0, 1])
@pytest.mark.parametrize("call", NEWER_VERSIONS)
def test_a_version_from_just_before_a_clear_leaves_no_restored_one(cache, tmp_path, call, later_us):
    changed = time.time_ns() // 1000 - 300_000_000
    cache.put("row", "old", changed)
    cache.save(tmp_path / "rows")
    cache.clear()
    assert cache.restore(tmp_path / "rows").applied == 1

    assert NEWER_VERSIONS[call](cache, changed + later_us)
    assert cache.get("row", read_quorum="all") == (None, -1)


def test_a_remove_from_just_before_a_clear_still_wins_its_tie_once_the_put_is_accepted(cache):
    changed = time.time_ns() // 1000 - 599_500_000
    cache.clear()
    cache.remove("row", changed)
    wait_until(lambda: cache.put("other row", "accepted", changed))

    assert not cache.put("row", "removed", changed)


def test_explain_names_the_clear_for_a_rejected_version_until_the_next_write(cache):
    cache.clear()
    assert not cache.put("row", "late", time.time_ns() // 1000 - 60_000_000)
    assert cache.explain("row").reason == "cleared"

    cache.set("row", "new")
    cache.delete("row")
    assert cache.explain("row").reason == "removed"


def test_a_failed_write_from_just_before_a_clear_leaves_no_older_version_after_the_outage(cache):
    changed = time.time_ns() // 1000 - 60_000_000
    cache.clear()
    cache.put_many(dict.fromkeys(["put", "remove"], "old"), changed - DAY_US)

    with testing.failing(cache):
        with pytest.raises(CacheError):
            cache.put("put", "new", changed)
        with pytest.raises(CacheError):
            cache.remove("remove", changed)

    assert cache.wait_for_invalidations(60)
    assert "old" not in [cache.get(key, read_quorum="all")[0] for key in ("put", "remove")]


@pytest.mark.parametrize("call", ["put", "remove"])
def test_a_failed_write_from_just_before_a_clear_keeps_its_version_if_a_computation_runs(engine, cache, call):
    if engine.name.startswith("embedded") and call == "put":
        pytest.skip("in the process, a failed put of an absent key leaves no record")
    changed = time.time_ns() // 1000 - 60_000_000
    cache.clear()

    def load_during_the_write():
        with testing.failing(cache), pytest.raises(CacheError):
            NEWER_VERSIONS[call](cache, changed)
        assert cache.wait_for_invalidations(60)
        return "loaded"

    assert cache.get_or_compute("row", load_during_the_write, ttl=60) == "loaded"
    assert not cache.put("row", "old", changed - DAY_US)
    assert cache.get("row", read_quorum="all") == (None, -1)


def test_a_swap_raises_in_an_outage_after_a_clear(cache):
    cache.clear()
    cache.put("row", 7, 5)

    with testing.failing(cache):
        with pytest.raises(CacheError):
            cache.compare_and_put("row", 8, 5)
        with pytest.raises(CacheError):
            cache.compare_and_remove("row", 5)


def test_a_reading_of_the_clock_is_stored_and_hashed_as_an_int(cache):
    now = cache.now()
    cache.set("job", {"as_of": now})
    double = cache.memoize(ttl=60)(lambda as_of: 2 * as_of)

    assert type(cache.get_value("job")["as_of"]) is type(pickle.loads(pickle.dumps(now))) is int
    assert double(now) == 2 * now
    assert double.key_for(now) == double.key_for(int(now))


def test_a_version_after_the_delete_of_an_absent_key_is_rejected_and_logged_once(cache, caplog):
    cache.remove_many(["a", "b"])

    with caplog.at_level(logging.WARNING):
        assert cache.put_many({"a": 1, "b": 1}, 5) == ["a", "b"]
        wait_until(lambda: "pass the row's version to remove" in caplog.text)
    assert caplog.text.count("pass the row's version to remove") == 1


def test_no_mix_leaves_an_old_value_after_an_outage(cache):
    nanoseconds = time.time_ns()
    cache.put_many(dict.fromkeys(["put", "remove"], "old"))
    cache.put_many(dict.fromkeys(["set", "delete"], "old"), nanoseconds)
    cache.put("kept", "newer", 8)
    calls = [("put", "put", "new", 7), ("remove", "remove", 7), ("set", "set", "new"), ("delete", "delete")]

    with testing.failing(cache):
        for method, *arguments in [*calls, ("put", "kept", "older", 7)]:
            with pytest.raises(CacheError):
                getattr(cache, method)(*arguments)

    assert cache.wait_for_invalidations(60)
    wait_until(lambda: cache.get("kept") == ("newer", 8))
    assert {cache.get_value(key) for _, key, *_ in calls} <= {None, "new"}


def test_a_failed_put_leaves_no_earlier_value_with_its_timestamp(cache):
    rows = [f"row:{row}" for row in range(12)]
    for ties in range(3):
        cache.put_many({row: (row, ties) for row in rows[4 * ties :]}, 5)

    with testing.failing(cache):
        for row in rows:
            with pytest.raises(CacheError):
                cache.put(row, "new", 5)

    assert cache.wait_for_invalidations(60)
    assert {cache.get(row, read_quorum="all")[0] for row in rows} <= {None, "new"}


def test_no_row_of_the_example_is_wrong_and_an_event_costs_at_most_one_load(cache, reopen, engine):
    example = runpy.run_path(str(TESTS.parent / "examples" / "change_stream.py"))
    workers = [cache if engine.name == "embedded" else reopen(cache) for _ in range(example["WORKERS"])]

    events, loads, wrong = example["run"](workers)

    assert (events, wrong) == (1_200, 0)
    assert 0 < loads <= example["CHANGES"]


@pytest.mark.fault
def test_rejected_versions_do_not_keep_the_tombstone_of_a_delete(make_cache, engine):
    if engine.name.startswith("embedded"):
        pytest.skip("tombstones in the process have no TTL")
    cache = make_cache(remember_removes=1)
    cache.delete("row")

    wait_until(lambda: cache.put("row", "tea", 5))
    assert cache.get("row") == ("tea", 5)
