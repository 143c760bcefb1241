"""The state of a Celery chord in the cache: which members have finished, and which worker sends the callback.

Used by `celery.py`. A broker may deliver a task twice, and a worker may die between any two writes.

Invariant: every delivery is counted, as a new member or as a repeat. A worker may set a member's flag and die before it
counts the member. The second delivery then finds the flag, and counts as a repeat. So members plus repeats is an upper
bound of the members that have finished.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from celery.exceptions import ChordError

from ..._backends.shared import as_ttl
from ..._core import NoLiveNodeError
from ..._runtime import green

if TYPE_CHECKING:
    from collections.abc import Callable

# The counter is one int, so that one increment reads and changes all of it:
#     _BASE + repeats * _REPEAT + members, less _UNSENT until the last task has been sent
# A lost counter restarts at 0, far below _BASE. _UNSENT is larger than any chord's size.
# Do not change this layout: workers of two releases may share a counter.
_BASE: Final = 1 << 60
_REPEAT: Final = 1 << 42
_UNSENT: Final = 1 << 40
# The values of the claim: the entry that one worker adds, to become the only one that sends the chord's callback.
_FINISHING: Final = "finishing"
_FINISHED: Final = "finished"
# How often a worker checks the claim of another.
_POLL_SECONDS: Final = 0.05


def _unpack(counter: int) -> tuple[int, int]:
    """Return the members and the repeats of a counter. The repeats are negative if the counter was lost."""
    repeats, members = divmod(counter - _BASE + _REPEAT // 2, _REPEAT)
    return members - _REPEAT // 2, repeats


class Chord:
    """The entries of one chord: a counter, a flag for each finished member, and the claim to finish it.

    call: calls a method of the cache by name, with retries. read: `get_many`, without false misses. key: the key of
    the counter. counter_ttl, flag_ttl: seconds; 0 or None for no expiry. Flags and the claim outlive the counter,
    to recognize late deliveries.
    """

    def __init__(
        self,
        call: Callable[..., Any],
        read: Callable[[list[str]], dict[str, tuple[Any, int]]],
        put: Callable[[str, Any, float | None], bool],
        remove: Callable[[str], None],
        key: str,
        counter_ttl: float | None,
        flag_ttl: float | None,
    ) -> None:
        self._call = call
        self._read = read
        self._put = put
        self._remove = remove
        self.key = key
        self._claim_key = f"{key}.claim"
        self._counter_ttl = as_ttl(counter_ttl or None)
        self._flag_ttl = as_ttl(flag_ttl or None)
        self.has_claim = False

    def start(self, results: int) -> None:
        """Create the counter, unless the chord is already running. A finished chord starts again."""
        # The size is unknown until the last task is sent, because a result may itself be a group.
        is_new = self._call("add", self.key, _BASE + results - _UNSENT, ttl=self._counter_ttl)
        if is_new and self.is_claimed_by_another():
            self._remove(self._claim_key)

    def set_size(self, size: int) -> None:
        """Record the number of members, once.

        Celery waits until the count equals the `results` given to `start`, but a result may be a group of several
        members. With 2 results and 5 members, the count is offset to start at -3, so the last member brings it to 2.
        """
        while True:
            counter, timestamp = self._read([self.key]).get(self.key, (0, -1))
            if timestamp >= 0 and _unpack(counter)[0] > -_UNSENT // 2:
                return
            if self._call("compare_and_put", self.key, counter + _UNSENT - size, timestamp, ttl=self._counter_ttl):
                return

    def mark(self, task_id: str) -> bool:
        """Record that a member has finished. Returns False if it had before."""
        return bool(self._call("add", f"{self.key}.member.{task_id}", "", ttl=self._flag_ttl))

    def count(self, *, is_repeat: bool) -> tuple[int, int]:
        """Count a delivery. Returns the members and repeats so far. Raises ChordError if the counter was lost."""
        # Do not retry after a QuorumError: a server may already have applied the increment.
        by = _REPEAT if is_repeat else 1
        members, repeats = _unpack(self._call("incr", self.key, by, ttl=self._counter_ttl, retry_on=NoLiveNodeError))
        if repeats < 0:
            # The increment has created an entry, which `start` would take for a running chord.
            self._remove(self.key)
            raise ChordError("the cache has lost the chord's count of finished tasks")
        return members, repeats

    def claim(self, lease_seconds: float) -> bool:
        """Become the worker that finishes the chord. Returns False if another worker has finished it.

        Waits while another worker holds the claim, and takes over if its lease expires.
        """
        while not self._call("add", self._claim_key, _FINISHING, ttl=as_ttl(lease_seconds)):
            if self.is_finished():
                return False
            green.sleep(_POLL_SECONDS)
        self.has_claim = True
        return True

    def is_claimed_by_another(self) -> bool:
        """Return whether another worker is finishing the chord, or has finished it."""
        return not self.has_claim and self._claim_state() is not None

    def is_finished(self) -> bool:
        """Return whether the callback has been sent or failed."""
        return self._claim_state() == _FINISHED

    def _claim_state(self) -> object:
        return self._read([self._claim_key]).get(self._claim_key, (None, -1))[0]

    def finish(self) -> None:
        """Record that the callback has been sent or failed."""
        self._put(self._claim_key, _FINISHED, self._flag_ttl)
