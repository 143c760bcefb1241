"""Keeps the package's own reads out of the statistics.

Invariant: each key that a caller asks for is one hit or one miss, decided by the call's first read. Every other read
runs in `with uncounted():`, such as that of a generation key, or of a result that another caller has just computed.
"""

from __future__ import annotations

import functools
from contextvars import ContextVar
from typing import Final

from .._core import _Uncounted

_latest_block: Final[ContextVar[_Uncounted | None]] = ContextVar("dcc_uncounted", default=None)

uncounted: Final = functools.partial(_Uncounted, _latest_block)
