"""Judges the calls of a run. No verdict depends on the speed of the machine.

    rule          F1 to F5 are the invariants of src/remote/fleet/rules.md
    invented      F1: a value that is read was put under that key before the read ended
    stale         F2: a read is not older than a write that returned more than `staleness` before it began
    own write     on one primary, a read is not older than an earlier write of the same client
    newest wins   a write is not accepted after a newer one
    missed        in a fleet, a read finds a value that was not removed
    diverged      F3: after a repair, all replicas of a key hold the same version
    regressed     F4: that version is the newest that any server had
    lost          F5: it is not older than the newest write

A put that raised may take effect at any later time. It never hides a newer write, and removes the older value only if
its own is too large for the journal.
"""

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

from faults.history import Call, Fault
from faults.replicas import Replicas

# The default of `Cache.connect`.
STALENESS = 2.0
# How far a rank can be above its lower bound: the ranks of 10 s. No call takes longer, even in a paused process.
RANK_MARGIN = 2 * 10_000_000

# How a stale value reached a reader.
SHARED_COMPUTATION = "shared computation"  # The read waited for a computation that began before the write.
FAILED_CALL = "failed call"  # The write raised, and was not retried in time.
LATE_FILL = "late fill"  # A computation that began before the write stored its result after it.
UNDONE = "undone"  # The write was acknowledged, but the old entry stayed or came back.


class Violation(NamedTuple):
    rule: str
    # The call that broke the rule, or a description of the servers' contents.
    subject: Call | str
    # The write that it ignored.
    write: Call | None = None

    @property
    def cause(self) -> str | None:
        if self.rule != "stale":
            return None
        if not self.subject.is_hit:
            return SHARED_COMPUTATION
        if self.write.error:
            return FAILED_CALL
        return LATE_FILL if self.subject.computed_at > self.write.ended else UNDONE

    def describe(self, faults: Iterable[Fault]) -> str:
        """Lists the faults from shortly before the write on, with times relative to the write."""
        lines = [f"{self.rule}{f' ({self.cause})' if self.cause else ''}: {self.subject}"]
        if self.write:
            start, end = self.write.ended, getattr(self.subject, "ended", math.inf)
            lines.append(f"    ignores {self.write}")
            lines += [
                f"    {fault.began - start:+.2f} to {fault.ended - start:+.2f} s: {fault.name}"
                + "".join(
                    f", {of} {getattr(fault, of)}" for of in ("server", "client") if getattr(fault, of) is not None
                )
                for fault in sorted(faults, key=lambda fault: fault.began)
                if fault.ended >= start - 2 * STALENESS and fault.began <= end
            ]
        return "\n".join(lines)


class _Writes:
    """The writes of one key, in the order in which they ended."""

    def __init__(self, writes: Iterable[Call] = ()) -> None:
        self.all = sorted(writes, key=lambda write: write.ended)
        self._ends = [write.ended for write in self.all]
        self._newest = list(accumulate(self.all, lambda *two: max(two, key=lambda write: (write.rank, write.copies))))
        self.puts = defaultdict(list)
        for write in self.all:
            if write.action == "put":
                self.puts[write.rank].append(write)
        acknowledged = {(write.client, write.began) for write in self.all if write.copies}
        removes = [
            one
            for one in self.all
            if one.action == "remove" or (one.is_large and (one.client, one.began) not in acknowledged)
        ]
        removes.sort(key=lambda write: write.began)
        self._remove_starts = [write.began for write in removes]
        self._remove_ranks = [0, *accumulate(map(_highest_rank, removes), max)]

    def newest_before(self, time: float) -> Call | None:
        count = bisect_left(self._ends, time)
        return self._newest[count - 1] if count else None

    def newer_than(self, rank: int, time: float) -> list[Call]:
        """The acknowledged writes with a higher rank that had ended by then."""
        newest = self.newest_before(time)
        if newest is None or newest.rank <= rank:
            return []
        return [write for write in self.all[: bisect_left(self._ends, time)] if write.rank > rank and write.copies]

    def highest_remove(self, time: float) -> int:
        """The highest rank of the removes and failed large puts that had begun by then."""
        return self._remove_ranks[bisect_left(self._remove_starts, time)]


def _highest_rank(write: Call) -> int:
    return write.rank + write.is_lower_bound * RANK_MARGIN


class Oracle:
    """Without `replicas`, every acknowledged write must be visible, whatever the faults were."""

    def __init__(self, calls: Sequence[Call], staleness: float = STALENESS, replicas: Replicas | None = None) -> None:
        self.calls, self._staleness, self._replicas = calls, staleness, replicas
        self.reads = [call for call in calls if call.action == "read"]
        by_key = defaultdict(list)
        for call in calls:
            if call.action != "read":
                by_key[call.key].append(call)
        self._writes = defaultdict(_Writes, {key: _Writes(writes) for key, writes in by_key.items()})

    def violations(self) -> list[Violation]:
        found = [violation for call in self.calls for violation in self._check(call)]
        return found + list(self._check_contents(self._replicas)) if self._replicas else found

    def _must_show(self, write: Call, since: float, until: float, client: str | None) -> bool:
        return self._replicas is None or self._replicas.must_have(write, since, until, client, self._staleness)

    def _ignored(self, call: Call, time: float, client: str | None) -> Iterator[Call]:
        """The newer writes that had ended by then, and that this client, or any with None, could know of."""
        newer = self._writes[call.key].newer_than(call.rank, time)
        return (write for write in newer if self._must_show(write, call.began, call.ended, client))

    def _check(self, call: Call) -> Iterator[Violation]:
        if call.action != "read":
            if (
                call.copies
                and not call.is_lower_bound
                and (write := next(self._ignored(call, call.began, call.client), None))
            ):
                yield Violation("newest wins", call, write)
        elif call.rank:
            yield from self._check_answer(call)
        elif self._replicas and not call.error:
            writes = self._writes[call.key]
            newest = writes.newest_before(call.began - self._staleness)
            is_value = newest and newest.rank > writes.highest_remove(call.ended)
            if is_value and self._must_show(newest, call.began, call.ended, call.client):
                yield Violation("missed", call, newest)

    def _check_answer(self, read: Call) -> Iterator[Violation]:
        if read.origin:
            key, rank = read.origin
            puts = self._writes[key].puts.get(rank, []) if key == read.key else []
            if not any(put.began <= read.ended and (put.is_lower_bound or rank == read.rank) for put in puts):
                yield Violation("invented", read)
        if write := next(self._ignored(read, read.began - self._staleness, read.client), None):
            yield Violation("stale", read, write)
        elif self._replicas is None:
            own = [write for write in self._ignored(read, read.began, None) if write.client == read.client]
            yield from (Violation("own write", read, write) for write in own[:1])

    def _check_contents(self, replicas: Replicas) -> Iterator[Violation]:
        for key in set(self._writes).union(*replicas.before, *replicas.after):
            had, has = ([held.get(key, 0) for held in contents] for contents in (replicas.before, replicas.after))
            writes, contents = self._writes[key], f"the servers had {had} of {key}, and have {has}"
            if max(has) and (has.count(max(has)), has.count(0)) != (replicas.copies, len(has) - replicas.copies):
                yield Violation("diverged", contents)
            # If a newer write is known to have been evicted, repair drops the older ones too.
            may_be_dropped = replicas.has_evicted and max(map(_highest_rank, writes.all), default=0) > max(had)
            if max(has) < max(had) and not may_be_dropped:
                yield Violation("regressed", contents)
            # Only the newest write counts. If it is lost, an earlier one would be a stale answer.
            newest = writes.newest_before(math.inf)
            if newest and max(has) < newest.rank and self._must_show(newest, math.inf, math.inf, None):
                yield Violation("lost", contents, newest)

    def lags(self) -> list[float]:
        """For each answer that lacks a write which a server still had: the seconds since the first such write."""
        pairs = ((read, next(self._ignored(read, read.began, None), None)) for read in self.reads if read.rank)
        return [read.began - write.ended for read, write in pairs if write]
