"""Counts the events of computations, and keeps the package's own reads out of the statistics.

Invariant: each key that a caller asks for is one hit or one miss, decided by the call's first read. Every other read
runs in `with uncounted():`, such as that of a generation key, or of a result that another caller has just computed.
"""

from __future__ import annotations

import contextlib
import functools
from contextvars import ContextVar
from typing import Any, Final

from .._core import Cache, CacheError, _Counter, _StatsOps, _Uncounted

_latest_block: Final[ContextVar[_Uncounted | None]] = ContextVar("dcc_uncounted", default=None)

uncounted: Final = functools.partial(_Uncounted, _latest_block)


def count_event(cache: Cache[Any], key: str, counter: _Counter) -> None:
    """Count an event of a computation. That may have outlasted its cache, and must still return its value."""
    with contextlib.suppress(CacheError):
        _StatsOps.count(cache, key, counter)
