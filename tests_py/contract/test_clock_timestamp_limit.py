"""Every engine agrees on the first timestamp that counts as a clock reading."""

from typing import Any

import pytest

from distributed_consistent_cache import Cache

CLOCK_FROM_US = 10**15


@pytest.mark.parametrize(("timestamp", "is_stored"), [(CLOCK_FROM_US - 1, True), (CLOCK_FROM_US, False)])
def test_clear_rejects_an_earlier_timestamp_only_if_it_is_a_clock_time(
    cache: Cache[Any], timestamp: int, is_stored: bool
) -> None:
    cache.clear()
    assert cache.put("key", "value", timestamp) is is_stored
    assert cache.get("key") == (("value", timestamp) if is_stored else (None, -1))
