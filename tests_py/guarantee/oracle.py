"""Judges the reads of a run against the invalidations in the database."""

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from guarantee.database import KINDS, Invalidation, kind_of

# The default `staleness`.
BOUND_SECONDS = 2.0
# The end of a run, by which the cache must serve hits again.
FINAL_SECONDS = 2.0

# How an old row reached a reader.
SHARED_COMPUTATION = "shared computation"  # The read waited for a computation that began before the change.
FAILED_CALL = "failed call"  # The invalidation raised, and was not retried in time.
LATE_FILL = "late fill"  # A computation that began before the change stored its result after the invalidation.
UNDONE = "undone"  # The invalidation was acknowledged, but the entry stayed or came back.


class Read(NamedTuple):
    reader: str
    row: int
    began: float
    version: int
    # When the computation of the value ended.
    computed_at: float

    @property
    def is_hit(self):
        return self.computed_at < self.began


class Event(NamedTuple):
    """A step of a fault."""

    at: float
    name: str


class OldRow(NamedTuple):
    """One version of a row that was read after the bound."""

    reads: list[Read]
    invalidated_at: float
    cause: str

    def describe(self, events):
        first, last = self.reads[0], self.reads[-1]

        def when(at):
            event = max((event for event in events if event.at <= at), default=None)
            return f"{at - event.at:.2f} s after {event.name}" if event else "before any fault"

        return (
            f"{kind_of(first.row)}, row {first.row} v{first.version}, {self.cause}: "
            f"invalidated {when(self.invalidated_at)}; first read {when(first.began)}; "
            f"age {first.began - self.invalidated_at:.2f} to {last.began - self.invalidated_at:.2f} s; "
            f"{len(self.reads)} reads by {' and '.join(sorted({read.reader for read in self.reads}))}"
        )


def old_rows(reads, invalidations):
    """invalidations: for each row, the result of `Database.invalidations`."""
    late = {}
    for read in sorted(reads, key=lambda read: read.began):
        made = invalidations[read.row]
        if read.version < len(made) and read.began > made[read.version].returned_at + BOUND_SECONDS:
            late.setdefault((read.row, read.version), []).append(read)
    return [_old_row(reads, invalidations[row][version]) for (row, version), reads in late.items()]


def _old_row(reads, invalidation):
    if not any(read.is_hit for read in reads):
        cause = SHARED_COMPUTATION
    elif invalidation.raised:
        cause = FAILED_CALL
    elif reads[-1].computed_at > invalidation.returned_at:
        cause = LATE_FILL
    else:
        cause = UNDONE
    return OldRow(reads, invalidation.returned_at, cause)


def hit_rate(reads):
    return sum(read.is_hit for read in reads) / max(1, len(reads))


@dataclass(repr=False)
class Result:
    reads: list[Read]
    invalidations: list[list[Invalidation]]
    events: list[Event]
    ended_at: float
    read_errors: list[str] = field(default_factory=list)
    # What the writers and readers logged.
    log: str = ""

    @property
    def old_rows(self):
        return old_rows(self.reads, self.invalidations)

    @property
    def invalidated_kinds(self):
        return {kind_of(row) for row, made in enumerate(self.invalidations) if made}

    @property
    def hit_rates(self):
        return {kind: hit_rate([read for read in self.reads if kind_of(read.row) == kind]) for kind in KINDS}

    @property
    def final_hit_rate(self):
        return hit_rate([read for read in self.reads if read.began > self.ended_at - FINAL_SECONDS])

    def summary(self):
        made = [invalidation for row in self.invalidations for invalidation in row]
        old = self.old_rows
        causes = ", ".join(f"{count} {cause}" for cause, count in Counter(row.cause for row in old).most_common())
        rates = self.hit_rates.values()
        return (
            f"{len(made)} invalidations ({sum(one.raised for one in made)} raised), "
            f"{len(self.reads)} reads ({len(self.read_errors)} raised), "
            f"hit rate {hit_rate(self.reads):.0%} ({min(rates):.0%} to {max(rates):.0%} by kind, "
            f"{self.final_hit_rate:.0%} at the end), {len(old)} old rows{f' ({causes})' if old else ''}"
        )

    def details(self):
        """One line for each read that raised, and for each old row."""
        return self.read_errors + [row.describe(self.events) for row in self.old_rows]
