"""The public `track_transactions`, which also takes the backend."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.utils.connection import ConnectionProxy

from ._backend import Cache
from ._transactions import track_cache

if TYPE_CHECKING:
    from datetime import timedelta


def track_transactions(cache: Any, *, lag: float | timedelta = 0) -> None:
    """Make a cache follow the transactions of all Django databases. Call it at startup.

    Invalidations are repeated after the commit, and a result loses to every invalidation since its transaction began. A
    transaction that has written bypasses cached results and stores none.

    cache: a `Cache`, an `AsyncCache`, or an instance of this backend such as `django.core.cache.cache`. For a backend,
    it covers every backend and alias with the same location and `prefix`. lag: the seconds, 0 to 600, by which reads
    may be behind, as on a read replica.

    Raises TypeError or ValueError for an invalid argument.
    """
    is_backend = isinstance(cache, Cache | ConnectionProxy)
    track_cache(getattr(cache, "cache", cache) if is_backend else cache, lag)
