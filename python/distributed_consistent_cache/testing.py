"""Helpers for testing programs that use a cache.

In conftest.py, `from distributed_consistent_cache.testing import cache, clock` provides pytest fixtures for an empty
cache and its clock. In a test, `with failing(cache):` simulates an outage.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

from ._core import Cache, ManualClock, _ServerOps
from ._drivers.queues import singleflight_of

if TYPE_CHECKING:
    from collections.abc import Iterator

try:
    import pytest
except ImportError:
    # `failing` also works without pytest.
    __all__ = ["failing"]
else:
    __all__ = ["cache", "clock", "failing"]

    @pytest.fixture
    def clock() -> ManualClock:
        """The clock of the `cache` fixture: `clock.advance(60)` expires entries without waiting."""
        return ManualClock()

    @pytest.fixture
    def cache(clock: ManualClock) -> Iterator[Cache[Any]]:
        """An empty in-process cache with one node, which is closed after the test."""
        with Cache(nodes=1, clock=clock) as empty_cache:
            yield empty_cache


@contextlib.contextmanager
def failing(cache: Cache[Any]) -> Iterator[None]:
    """Simulate an outage of all nodes or servers until the end of the block.

    Gets miss, puts raise NoLiveNodeError, and `get_or_compute` returns what it computes. The entries are available
    again afterwards, except those that were invalidated meanwhile: a delete, an overwrite or a clear that has failed
    is retried, as on servers.

    cache: any cache. One on servers is cut off from them; other clients are not affected.

    >>> from distributed_consistent_cache import Cache
    >>> with Cache(nodes=1) as users:
    ...     _ = users.put("user:1", "Ada", timestamp=1)
    ...     with failing(users):
    ...         users.get("user:1")
    ...     users.get("user:1")
    (None, -1)
    ('Ada', 1)
    """
    was_cut_off = _ServerOps.cut_off(cache, is_cut_off=True)
    live = [node.id for node in cache.nodes() if node.state == "live"] if was_cut_off is None else []
    try:
        with _nodes_down(cache, live) if live else contextlib.nullcontext():
            yield
    finally:
        if was_cut_off is False:
            _ServerOps.cut_off(cache, is_cut_off=False)


@contextlib.contextmanager
def _nodes_down(cache: Cache[Any], nodes: list[int]) -> Iterator[None]:
    """Fail in-process nodes for a block. They have no journal, so this repeats the invalidations that fail."""
    singleflight = singleflight_of(cache)
    scans = singleflight.failed_scans = []
    _ServerOps.record_failed_writes(cache, is_recording=True)
    for node in nodes:
        cache.fail_node(node, lose_memory=False)

    try:
        yield
    finally:
        singleflight.failed_scans = None
        for node in nodes:
            cache.recover_node(node)

        _ServerOps.record_failed_writes(cache, is_recording=False)
        for scan in scans:
            scan()
