"""A key's writes continue from its future timestamp, and warn if that is far ahead."""

import tempfile
import time
import warnings
from collections.abc import Callable
from pathlib import Path

import pytest

from distributed_consistent_cache import Cache, TimestampWarning
from support.programs import RunProgram

DAYS = 86_400 * 1_000_000


def elsewhere(check: Callable[[], None], run_program: RunProgram) -> None:
    """The clock is the process's, and goes on from what is ahead: other tests are not to meet it."""
    run_program(f"""
        import logging
        logging.getLogger().addHandler(logging.NullHandler())
        import {__name__} as tests
        tests.{check.__name__}()
    """)


def test_after_a_snapshot_from_the_future_writes_by_the_clock_are_newer(run_program: RunProgram) -> None:
    elsewhere(load_what_is_ahead, run_program)


def load_what_is_ahead() -> None:
    path = Path(tempfile.mkdtemp()) / "cache.snapshot"
    ahead = time.time_ns() // 1000 + 2 * DAYS
    with Cache(gossip_interval=None) as saved:
        for number in range(5):
            saved.put(f"key {number}\n", "old", timestamp=ahead + number)
        saved.save(path)
    with pytest.warns(TimestampWarning, match=r'"key \d\\n" was written 48\.0 hours from now'):
        loaded = Cache.load(path)
    assert loaded.put("key 0\n", "new")
    assert loaded.get("key 0\n")[0] == "new"
    assert loaded.remove("key 1\n")
    assert loaded.put_many({"key 2\n": "new"}) == []
    assert loaded.get("key 0\n")[1] > ahead > loaded.now()
    loaded.clear()
    assert len(loaded) == 0
    assert loaded.put("key 3\n", "new")


def test_a_write_by_the_clock_is_newer_than_an_entry_from_the_future(run_program: RunProgram) -> None:
    elsewhere(write_over_what_is_ahead, run_program)


def write_over_what_is_ahead() -> None:
    cache = Cache(gossip_interval=None)
    ahead = cache.now() + 2000 * DAYS
    writes: list[Callable[[str, str], bool]] = [
        cache.put,
        cache.node(0).put,
        lambda key, value: cache.put_many({key: value}) == [],
    ]
    for number, write in enumerate(writes):
        ahead += DAYS
        cache.put(f"key {number}", "from the future", timestamp=ahead)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            assert write(f"key {number}", "new")
        assert cache.get(f"key {number}")[0] == "new"


def test_clock_skew_warning_raised_as_an_error_reports_the_state_of_the_cache(
    run_program: RunProgram,
) -> None:
    elsewhere(refuse_what_is_ahead, run_program)


def refuse_what_is_ahead() -> None:
    path = Path(tempfile.mkdtemp()) / "cache.snapshot"
    cache = Cache(gossip_interval=None)
    cache.put("key", "from the future", timestamp=cache.now() + 2000 * DAYS)
    cache.save(path)
    warnings.simplefilter("error")
    assert cache.put("key", "new")
    cache.clear()
    with pytest.raises(TimestampWarning, match=r"everything was restored$"):
        Cache(gossip_interval=None).restore(path)
    restored = Cache(gossip_interval=None)
    with pytest.raises(TimestampWarning):
        restored.restore(path)
    assert restored.get("key")[0] == "from the future"
    assert restored.restored is not None
    assert restored.restored.applied == 1
    with pytest.raises(TimestampWarning, match=r"; load closed the cache that it made$"):
        Cache.load(path)


def test_a_clock_less_than_a_minute_ahead_gives_no_warning(run_program: RunProgram) -> None:
    elsewhere(write_over_what_is_a_little_ahead, run_program)


def write_over_what_is_a_little_ahead() -> None:
    with Cache(gossip_interval=None) as cache, warnings.catch_warnings():
        warnings.simplefilter("error")
        cache.put("key", "a little ahead", timestamp=cache.now() + 30_000_000)
        assert cache.put("key", "new")
        assert cache.get("key")[0] == "new"
