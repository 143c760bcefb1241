"""Judges recorded calls. Each key has one writer, which stores `(key, version)` with rising versions.

Times come from `time.monotonic`, which all processes of a machine share. No verdict depends on the machine's speed.
"""

import bisect
from collections import defaultdict
from typing import Any, NamedTuple


class Call(NamedTuple):
    """A read or a write of one key. A `get_many` is recorded as one `Call` for each key."""

    client: str
    is_write: bool
    key: str
    began: float
    ended: float
    # The value that was written or found. None for a miss.
    value: Any
    error: str | None = None
    # All keys of a read.
    batch: tuple[str, ...] = ()

    @property
    def failed(self):
        """No key is removed or expires, so a miss is a failure too. See `Oracle.follows_failed_write`."""
        return self.error is not None or self.value is None


class Oracle:
    def __init__(self, calls):
        self.hits = [call for call in calls if not call.is_write and not call.failed]
        writes = sorted((call for call in calls if call.is_write), key=lambda call: call.value)
        self.writes = {call.value: call for call in writes}
        self.acknowledged, self.unacknowledged = defaultdict(list), defaultdict(list)
        for call in writes:
            (self.unacknowledged if call.failed else self.acknowledged)[call.key].append(call)

    def follows_failed_write(self, call):
        """Whether this is a correct miss: a write that fails invalidates its key until the next write succeeds."""
        if call.error is not None or call.value is not None:
            return False
        restored = max((write.began for write in self.acknowledged[call.key] if write.ended < call.began), default=-1)
        return any(restored < write.began < call.ended for write in self.unacknowledged[call.key])

    def _overwrite(self, hit):
        """The first acknowledged write that is newer than the value of this hit."""
        writes = self.acknowledged[hit.key]
        index = bisect.bisect_right(writes, hit.value, key=lambda call: call.value)
        return writes[index] if index < len(writes) else None

    def wrong_answers(self):
        """Hits whose value had not been written to that key, or that the same client had already overwritten."""

        def is_wrong(hit):
            write = self.writes.get(hit.value)
            if write is None or write.key != hit.key or write.began > hit.ended:
                return True
            overwrite = self._overwrite(hit)
            return overwrite is not None and overwrite.client == hit.client and overwrite.ended < hit.began

        return list(filter(is_wrong, self.hits))

    def worst_staleness(self):
        """The most seconds between the acknowledgement of a write and the start of a read that found an older value."""
        return max([0.0, *(hit.began - newer.ended for hit in self.hits if (newer := self._overwrite(hit)))])
