"""A short log of each Celery task's unfinished states, for `result.get(on_message=..)`. Used by `celery.py`.

Celery's Redis backend publishes every state. A poll sees only the latest, so the worker also writes these entries:

    KEY.states      the number of states so far
    KEY.state.SLOT  a state and its number; the slots are a ring

Invariant: a state is logged before it is stored at KEY. A log that fails or is evicted loses messages, but no result.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from kombu.utils.functional import LRUCache

if TYPE_CHECKING:
    from ._shared import Shared

# Enough for a worker that reports in a tight loop, while the caller polls 20 times a second.
_SLOTS: Final = 1000
_STATE_SECONDS: Final = 60.0
_COUNT_SECONDS: Final = 3600.0
# A caller that waits again after a timeout gets no state twice, for this many tasks.
_CURSORS_MAX: Final = 10_000


@dataclass
class _Cursor:
    """How far one task's states have been reported."""

    number: int = 0
    # Of the last state's payload, which may be large.
    payload_hash: int | None = None
    is_finished: bool = False


class Progress:
    """Writes and reads the logs. A key is that of a task's result, and a payload is a state as Celery encodes it."""

    def __init__(self, shared: Shared) -> None:
        self._shared = shared
        # kombu is only partly typed.
        self._cursors: Any = LRUCache(limit=_CURSORS_MAX)  # type: ignore[no-untyped-call]

    def record(self, key: str, payload: str | bytes) -> None:
        """Add a state to a task's log."""
        number = self._shared.call("incr", _count_key(key), ttl=_COUNT_SECONDS)
        if number is not None:
            self._shared.call("put", _state_key(key, number), (number, payload), ttl=_STATE_SECONDS)

    def finish(self, key: str) -> None:
        """Record that a task's final state has been reported."""
        self._cursor(key).is_finished = True

    def unfinished(self, keys: list[str]) -> list[str]:
        """Return the keys for which `finish` has not been called."""
        # A cursor that is evicted during a wait would have its task reported again.
        self._cursors.limit = max(self._cursors.limit, 2 * len(keys))
        return [key for key in keys if not self._cursor(key).is_finished]

    def _cursor(self, key: str) -> _Cursor:
        cursor: _Cursor = self._cursors.get(key) or _Cursor()
        self._cursors[key] = cursor
        return cursor

    def unseen(self, keys: list[str]) -> dict[str, list[str | bytes]]:
        """Return each key's payloads that no earlier call has returned, in order. Some may be final states."""
        # In this order: a state that has no count afterwards was never logged.
        current = self._read(keys)
        counts = self._read([_count_key(key) for key in current])

        payloads = {}
        for key, payload in current.items():
            cursor = self._cursor(key)
            count = counts.get(_count_key(key))
            if count is not None:
                new = self._logged(key, count, cursor)
            else:
                # Earlier releases keep no log.
                cursor.number = 0
                new = [payload] if hash(payload) != cursor.payload_hash else []

            if new:
                cursor.payload_hash = hash(new[-1])
            payloads[key] = new
        return payloads

    def _logged(self, key: str, count: int, cursor: _Cursor) -> list[str | bytes]:
        if count < cursor.number:
            # The count has expired or was evicted, and has started again.
            cursor.number = 0

        numbers = range(max(cursor.number, count - _SLOTS) + 1, count + 1)
        found = dict(self._read([_state_key(key, number) for number in numbers]).values())
        if numbers:
            # The worker may be about to write the last one.
            cursor.number = count if count in found else count - 1
        return [found[number] for number in numbers if number in found]

    def _read(self, keys: list[str]) -> dict[str, Any]:
        found = self._shared.call("get_many", keys, fallback={}) if keys else {}
        return {key: value for key, (value, _) in found.items()}


def _count_key(key: str) -> str:
    return f"{key}.states"


def _state_key(key: str, number: int) -> str:
    return f"{key}.state.{number % _SLOTS}"
