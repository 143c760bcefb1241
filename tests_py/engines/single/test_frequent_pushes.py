"""A listener pauses between frequent pushes, and a fresh request ends that pause."""

import statistics
import time

import pytest

from support.helpers import wait_until

PAUSE_SECONDS = 0.001


@pytest.mark.timing(alone=True)
def test_request_after_a_burst_of_writes_does_not_wait_for_the_listeners_pause(start, connect):
    cache = connect(start().url, unsigned=True, near_adaptive=False)
    wait_until(lambda: cache.stats().near.hears_all)

    def first_read_seconds(writes):
        for number in range(writes):
            cache.set("counter", number)

        started_at = time.perf_counter()
        with cache.fresh():
            cache.get("page")
        return time.perf_counter() - started_at

    def median_delay():
        return statistics.median(first_read_seconds(writes) - first_read_seconds(0) for writes in range(20, 60))

    # A busy machine needs more tries.
    assert any(median_delay() < PAUSE_SECONDS / 5 for _ in range(5))
