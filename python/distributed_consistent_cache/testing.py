"""For the tests of programs that use a cache.

conftest.py:  from distributed_consistent_cache.testing import cache, clock      fixtures: a fresh cache, and its time
a test:       with failing(cache): ..                                            no node answers until the end of it
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

from ._core import Cache, ManualClock

if TYPE_CHECKING:
    from collections.abc import Iterator

try:
    import pytest
except ImportError:
    # `failing` is for other test programs, too.
    __all__ = ["failing"]
else:
    __all__ = ["cache", "clock", "failing"]

    @pytest.fixture
    def clock() -> ManualClock:
        """The clock of the fixture `cache`: `clock.advance(60)` has entries end without waiting."""
        return ManualClock()

    @pytest.fixture
    def cache(clock: ManualClock) -> Iterator[Cache[Any]]:
        """A cache for one test: empty, of one node in this process, and closed afterwards."""
        with Cache(nodes=1, clock=clock) as made:
            yield made


@contextlib.contextmanager
def failing(cache: Cache[Any]) -> Iterator[None]:
    """Have no node of a cache answer until the end of the block, as when all servers are down.

    Gets miss, puts raise NoLiveNodeError, and `get_or_compute` returns what
    it computes. What was in the cache is there again afterwards.

    cache: any. One on servers is cut off from them; they go on for others.

    >>> from distributed_consistent_cache import Cache
    >>> with Cache(nodes=1) as users:
    ...     _ = users.put("user:1", "Ada", timestamp=1)
    ...     with failing(users):
    ...         users.get("user:1")
    ...     users.get("user:1")
    (None, -1)
    ('Ada', 1)
    """
    was_cut_off = cache._cut_off(is_cut_off=True)
    live = [node.id for node in cache.nodes() if node.state == "live"] if was_cut_off is None else []
    for node in live:
        cache.fail_node(node, lose_memory=False)
    try:
        yield
    finally:
        if was_cut_off is False:
            cache._cut_off(is_cut_off=False)
        for node in live:
            cache.recover_node(node)
