"""The keys whose waiters give up, because they are cancelled or time out. Used by waiting.py.

Callers with short deadlines never wait long enough for a takeover (wait_limits.py), so one hung computation would fail
them all. So their waits are counted together, and the next caller takes over, because it still has time left.

Invariant: as with any takeover, the number of concurrent computations grows with the logarithm of the time waited.
"""

from __future__ import annotations

import math
import time
from typing import Final, NamedTuple

# However short the deadlines are, a computation runs alone for this long.
_TAKEOVER_SECONDS_MIN: Final = 1.0
# A key may have got its value unnoticed, as from another process. So a record expires.
_RECORD_SECONDS: Final = 600.0
_KEYS_MAX: Final = 10_000


class _Record(NamedTuple):
    began: float
    first_ended: float
    last_ended: float


class AbandonedWaits:
    """The abandoned waits of one cache. It needs no lock: a lost update only delays a takeover."""

    def __init__(self) -> None:
        self._records: dict[str, _Record] = {}

    def _current(self, key: str) -> _Record | None:
        record = self._records.get(key)
        return record if record is not None and time.monotonic() < record.last_ended + _RECORD_SECONDS else None

    def add(self, key: str, began: float) -> None:
        """Record that a caller gives up a wait that began at this monotonic time."""
        if len(self._records) >= _KEYS_MAX:
            self._records.clear()

        now = time.monotonic()
        record = self._current(key) or _Record(began, now, now)
        self._records[key] = record._replace(last_ended=now)

    def discard(self, key: str) -> None:
        """Record that a key has been computed."""
        self._records.pop(key, None)

    def takeover(self, key: str, timeout: float | None) -> int:
        """Return the number of the takeover that a new caller with this `timeout` may make, or 0."""
        record = self._current(key)
        # One abandoned wait may be a client that disconnected, so require two.
        if record is None or record.first_ended == record.last_ended:
            return 0

        period = max(_TAKEOVER_SECONDS_MIN, record.first_ended - record.began, timeout or 0.0)
        periods = (record.last_ended - record.began) / period
        return 0 if periods < 1 else 1 + int(math.log2(periods))
