"""A caller's timestamp affects only its own key, and a clear rejects it only while it is recent."""

import logging
import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from distributed_consistent_cache import Cache
from support.helpers import wait_until

MakeCache = Callable[..., Cache[Any]]

MINUTE_US = 60_000_000


def now_us() -> int:
    return time.time_ns() // 1000


@pytest.mark.parametrize("minutes", [11, 60 * 24 * 30])
def test_rows_with_old_times_load_again_after_a_clear(
    cache: Cache[Any], reopen: MakeCache, style: Any, minutes: int
) -> None:
    changed = now_us() - minutes * MINUTE_US
    rows = [(f"row:{number}", number, changed - number * 7 % 20) for number in range(20)]
    cache.put_many(rows)
    other = reopen(cache)
    other.clear()

    for target in (style.of(cache), style.of(cache).namespace("shop")):
        assert style.run(target.put_many(rows)) == []
        assert style.run(target.put("one", "Ada", changed))
        assert style.run(target.touch("one", 60))
        assert style.run(target.get("one")) == ("Ada", changed)
        assert style.run(target.remove("one", changed + 1))
        assert style.run(target.remove_many(["row:0", "row:1"], changed + 1)) == 2
        assert len(style.run(target.get_many([key for key, _, _ in rows]))) == 18


@pytest.mark.parametrize("minutes", [0, 9])
def test_clear_rejects_a_recent_time_and_logs_that_once(
    cache: Cache[Any], caplog: pytest.LogCaptureFixture, minutes: int
) -> None:
    as_of = now_us() - minutes * MINUTE_US - 100_000
    old = as_of - 11 * MINUTE_US
    cache.clear()

    with caplog.at_level(logging.WARNING):
        assert not cache.put("late", "outdated", as_of)
        rows = [(f"row:{number}", number, as_of if number == 10 else old) for number in range(20)]
        assert cache.put_many(rows) == ["row:10"]
        wait_until(lambda: "before the last clear" in caplog.text)

    assert caplog.text.count("before the last clear") == 1
    assert (cache.get("late"), len(cache)) == ((None, -1), 19)


def test_explain_names_the_clear_only_for_the_keys_that_it_has_rejected(cache: Cache[Any]) -> None:
    as_of = cache.now()
    cache.clear()
    assert cache.put_many({"late": 1, "replaced": 2}, as_of) == ["late", "replaced"]
    cache.set("replaced", 3)

    assert [cache.explain(key).reason for key in ("late", "replaced", "other")] == ["cleared", None, "never_seen"]
    assert "before the last clear" in cache.explain("late").sentence
    assert "recent clear may" in cache.explain("other").sentence


def test_row_becomes_acceptable_when_its_time_is_ten_minutes_old(cache: Cache[Any]) -> None:
    changed = now_us() - 10 * MINUTE_US + 300_000
    cache.clear()
    wait_until(lambda: cache.put("row", "Ada", changed))
    assert now_us() - changed > 10 * MINUTE_US - 50_000


def test_batch_compares_each_timestamp_only_with_that_of_its_key(cache: Cache[Any]) -> None:
    cache.put_many((f"row:{number}", "stored", 50) for number in range(20))
    rows = [(f"row:{number}", "new", 10 if number % 5 == 4 else 100 - number) for number in range(20)]

    assert cache.put_many(rows) == ["row:4", "row:9", "row:14", "row:19"]
    assert [cache.get(key) for key in ("row:3", "row:4")] == [("new", 97), ("stored", 50)]


@pytest.mark.filterwarnings("ignore:the snapshot has a timestamp in the future")
@pytest.mark.parametrize("call", ["put", "remove", "set", "delete", "add", "restore"])
def test_row_that_is_dated_ahead_does_not_move_the_clock(cache: Cache[Any], tmp_path: Any, call: str) -> None:
    cache.put("row", "ahead", now_us() + 480 * MINUTE_US)
    calls: dict[str, Callable[[], object]] = {
        "put": lambda: cache.put("row", "late", now_us()),
        "remove": lambda: cache.remove("row", now_us()),
        "set": lambda: cache.set("row", "new"),
        "delete": lambda: cache.delete("row"),
        "add": lambda: (cache.delete("row"), cache.add("row", "new")),
        "restore": lambda: (cache.save(tmp_path / "snapshot"), cache.restore(tmp_path / "snapshot")),
    }
    calls[call]()

    assert cache.now() - now_us() < MINUTE_US
    assert ("row" in cache) is (call != "delete") or call == "add"


@pytest.mark.parametrize("timestamp", [None, 5])
def test_concurrent_touch_undoes_neither_a_clear_nor_a_later_put(cache: Cache[Any], timestamp: int | None) -> None:
    is_done = threading.Event()

    def keep_touching() -> None:
        while not is_done.is_set():
            cache.touch("page", 100)

    thread = threading.Thread(target=keep_touching)
    thread.start()
    try:
        for _ in range(40 if cache.stats().fleet is None else 5):
            assert cache.put("page", "old", timestamp)
            cache.clear()
            assert cache.put("page", "new", 1)
            assert cache.get("page") == ("new", 1)
            cache.clear()
    finally:
        is_done.set()
        thread.join()
