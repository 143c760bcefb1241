"""Calls that scan every key can be interrupted, let other threads run, and report their progress."""

import _thread
import gc
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from distributed_consistent_cache import Cache

KEYS = 200_000

# Two keys of one hash.
TWINS = ("jidahpcdfemohfdf", "blodlpchnanindel")


@pytest.fixture(scope="module")
def filled() -> Cache:
    # Owners that were not told of a write differ, so that keys are looked at to count them.
    cache = Cache(3, 2, "64MiB", write_quorum="one", gossip_interval=None)
    cache.put_many((f"key {number}", number, 1) for number in range(KEYS))
    return cache


CALLS: dict[str, Callable[[Cache, Path], Any]] = {
    "len": lambda cache, _: len(cache),
    "list": lambda cache, _: list(cache),
    "gauges": lambda cache, _: cache.gauges(),
    "stats": lambda cache, _: cache.stats(),
    "advise": lambda cache, _: cache.advise(),
    "metrics": lambda cache, _: cache.metrics(),
    "save": lambda cache, path: cache.save(path),
    "clear": lambda cache, _: cache.clear(2**62),
}


def is_ended_by_ctrl_c(call: Callable[[], Any]) -> KeyboardInterrupt | None:
    """What a call raised when Ctrl-C was pressed in its middle; None when it was over before."""
    has_returned = False
    timer = threading.Timer(0.002, _thread.interrupt_main)
    try:
        timer.start()
        call()
        has_returned = True
        timer.join()
        time.sleep(0.05)
    except KeyboardInterrupt as error:
        timer.join()
        return None if has_returned else error
    return None


@pytest.mark.timing
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.own_process
def test_a_call_that_scans_every_key_can_be_interrupted(filled: Cache, tmp_path: Path, name: str) -> None:
    for _ in range(20):
        filled.put_many((f"key {number}", number) for number in range(KEYS))
        before = len(filled)
        error = is_ended_by_ctrl_c(lambda: CALLS[name](filled, tmp_path / "snapshot"))
        if error is not None:
            break
    assert error is not None, "it is never heard in the middle"
    if name == "clear":
        removed = before - len(filled)
        assert removed == 0 or error.__notes__[0].startswith(f"clear stopped after {removed} value")


def test_keys_with_colliding_hashes_stay_distinct(tmp_path: Path) -> None:
    cache = Cache(3, 2, gossip_interval=None)
    for number, key in enumerate(TWINS, 1):
        cache.put(key, key, timestamp=number)
    assert len(cache) == 2
    assert set(cache) == set(TWINS)
    assert cache.gauges().keys == 2
    assert cache.save(tmp_path / "snapshot").entries == 2
    with Cache.load(tmp_path / "snapshot", gossip_interval=None) as again:
        assert {key: again.get(key)[0] for key in TWINS} == {key: key for key in TWINS}
    assert cache.clear(timestamp=9) == 2
    assert [cache.get(key) for key in TWINS] == [(None, -1), (None, -1)]


def test_an_iteration_keeps_its_cache_and_is_collected_with_it() -> None:
    cache = Cache(3, 2, gossip_interval=None)
    cache.put("key", 1)
    keys = iter(cache)
    del cache
    gc.collect()
    assert list(keys) == ["key"]
