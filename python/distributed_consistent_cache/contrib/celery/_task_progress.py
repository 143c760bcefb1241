"""A short log of each Celery task's unfinished states, for `result.get(on_message=..)`. Used by `celery.py`.

Celery's Redis backend publishes every state. A poll sees only the latest, so the worker also writes these entries:

    KEY.states      the number of states so far
    KEY.state.SLOT  a state and its number; the slots are a ring

Invariant: a state is logged before it is stored at KEY. A log that fails or is evicted loses messages, but no result.
`forget` deletes the log, so the next run of that task id numbers its states from 1 again.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from kombu.utils.functional import LRUCache

if TYPE_CHECKING:
    from collections.abc import Callable

    from ..._backends.shared import Shared

# Values and their timestamps, by key.
_Entries = dict[str, tuple[Any, int]]

# Enough for a worker that reports in a tight loop, while the caller polls 20 times a second.
_SLOTS: Final = 1000
_STATE_SECONDS: Final = 60.0
_COUNT_SECONDS: Final = 3600.0
# For this many tasks, the process remembers which states it has reported. A second wait does not repeat them.
_CURSORS_MAX: Final = 10_000


@dataclass
class _Cursor:
    """How far one task's states have been reported."""

    number: int = 0
    # The hash of the last reported payload. The payload itself may be too large to keep.
    payload_hash: int | None = None
    # The timestamps of KEY.states and of state `number` at the last read. They reveal a new run of the same task id.
    count_timestamp: int | None = None
    state_timestamp: int | None = None
    # The hash of the final state's payload, once that state has been reported.
    final_hash: int | None = None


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

    def forget(self, key: str, read: Callable[[list[str]], _Entries], remove: Callable[[list[str]], object]) -> None:
        """Delete a task's log, with functions that raise if they fail."""
        self._cursors.pop(key, None)
        count, _ = read([_count_key(key)]).get(_count_key(key), (0, -1))
        if count:
            # The count goes last, so that a call that fails can be repeated.
            remove([_state_key(key, number) for number in range(1, min(count, _SLOTS) + 1)])
            remove([_count_key(key)])

    def finish(self, key: str, payload: str | bytes) -> None:
        """Record that a task's final state has been reported."""
        self._cursor(key).final_hash = hash(payload)

    def reopen(self, keys: list[str], read: Callable[[list[str]], dict[str, Any]]) -> None:
        """Undo `finish` for the tasks that have been forgotten or run again since."""
        finished = [key for key in keys if self._cursor(key).final_hash is not None]
        payloads = read(finished) if finished else {}
        for key in finished:
            cursor = self._cursor(key)
            if key not in payloads or hash(payloads[key]) != cursor.final_hash:
                cursor.final_hash = None

    def unfinished(self, keys: list[str]) -> list[str]:
        """Return the keys for which `finish` has not been called."""
        # Make room for all these cursors. If one were evicted during a wait, its task's states would be reported again.
        self._cursors.limit = max(self._cursors.limit, 2 * len(keys))
        return [key for key in keys if self._cursor(key).final_hash is None]

    def _cursor(self, key: str) -> _Cursor:
        cursor: _Cursor = self._cursors.get(key) or _Cursor()
        self._cursors[key] = cursor
        return cursor

    def unseen(self, keys: list[str]) -> dict[str, list[str | bytes]]:
        """Return each key's payloads that no earlier call has returned, in order. Some may be final states."""
        # Read the states before the counts. A worker writes the count first, so a state without a count was never
        # logged.
        current = self._read(keys)
        counts = self._read([_count_key(key) for key in current])

        payloads = {}
        for key, (payload, _) in current.items():
            cursor = self._cursor(key)
            if _count_key(key) in counts:
                count, count_timestamp = counts[_count_key(key)]
                new = self._logged(key, count, count_timestamp, cursor)
            else:
                # The log has failed or is gone, so only the latest state is known.
                cursor.number = 0
                new = [payload] if hash(payload) != cursor.payload_hash else []

            if new:
                cursor.payload_hash = hash(new[-1])
            payloads[key] = new
        return payloads

    def _logged(self, key: str, count: int, count_timestamp: int, cursor: _Cursor) -> list[str | bytes]:
        if (count, count_timestamp) == (cursor.number, cursor.count_timestamp):
            return []
        cursor.count_timestamp = count_timestamp

        # The last reported state is read again. If it has been replaced, the log is that of another run.
        states = self._states(key, cursor.number, count)
        _, timestamp = states.get(cursor.number, (None, None))
        is_replaced = None not in (timestamp, cursor.state_timestamp) and timestamp != cursor.state_timestamp
        if is_replaced or count < cursor.number:
            cursor.number = 0
            states = self._states(key, 1, count)

        new = [payload for number, (payload, _) in sorted(states.items()) if number > cursor.number]
        # The worker increments the count before it writes the state. If that state is missing, read it again next time.
        cursor.number = count if count in states else max(cursor.number, count - 1)
        _, cursor.state_timestamp = states.get(cursor.number, (None, None))
        return new

    def _states(self, key: str, first: int, last: int) -> dict[int, tuple[str | bytes, int]]:
        """Return the payload and timestamp of each state in a range that is still in the log, by number."""
        numbers = range(max(first, last - _SLOTS + 1, 1), last + 1)
        entries = self._read([_state_key(key, number) for number in numbers]).values()
        return {number: (payload, timestamp) for (number, payload), timestamp in entries if number in numbers}

    def _read(self, keys: list[str]) -> _Entries:
        found: _Entries = self._shared.call("get_many", keys, fallback={}) if keys else {}
        return found


def _count_key(key: str) -> str:
    return f"{key}.states"


def _state_key(key: str, number: int) -> str:
    return f"{key}.state.{number % _SLOTS}"
