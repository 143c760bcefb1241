"""Any number of threads may use one cache at once."""

import random
import time

import pytest

from distributed_consistent_cache import Cache, ClosedError
from support.fixture_types import MakeCache
from support.helpers import wait_until
from support.threads import RunThreads


def test_the_newest_of_concurrent_puts_returns_true_and_stays(cache: Cache, run_threads: RunThreads) -> None:
    answers = run_threads(64, lambda thread: [cache.put("key", (thread, n), n * 64 + thread) for n in range(100)])
    assert answers[63][99] is True
    for quorum in ("one", "all"):
        assert cache.get("key", read_quorum=quorum) == ((63, 99), 6399)  # type: ignore[arg-type]


def test_each_thread_reads_what_it_wrote(cache: Cache, run_threads: RunThreads) -> None:
    ended = time.monotonic() + 0.5

    def write_and_read(thread: int) -> None:
        written = 0
        while time.monotonic() < ended:
            written += 1
            key = f"thread {thread}, key {written % 20}"
            assert cache.put(key, written, written)
            assert cache.get(key) == (written, written)
            assert cache.get_many([key, "absent"]) == {key: (written, written)}

    run_threads(16, write_and_read)


def test_counting_iterating_and_clearing_during_writes_raise_nothing(cache: Cache, run_threads: RunThreads) -> None:
    ended = time.monotonic() + 0.7
    calls = [
        lambda: cache.put(f"key {random.randrange(500)}", random.randbytes(50)),
        lambda: cache.get(f"key {random.randrange(500)}"),
        lambda: cache.put_many((f"key {random.randrange(500)}", number) for number in range(100)),
        lambda: cache.get_many(cache),
        lambda: len(cache),
        cache.clear,
    ]

    def work(thread: int) -> None:
        while time.monotonic() < ended:
            calls[thread % len(calls)]()

    run_threads(12, work)


def test_concurrent_close_gives_callers_an_answer_or_a_clear_error(
    make_cache: MakeCache, run_threads: RunThreads
) -> None:
    def use_for_ever(cache: Cache) -> None:
        while True:
            cache.put("key", 1)
            cache.get("key")

    for _ in range(10):
        cache = make_cache()

        def work(thread: int, cache: Cache = cache) -> None:
            if thread == 0:
                wait_until(lambda: cache.stats().puts > 0)
                cache.close()
                return
            with pytest.raises(ClosedError):
                use_for_ever(cache)

        run_threads(8, work, seconds=20)
