"""Knows what clients did and what was done to servers, and says which promise of docs/fleet-rules.md was broken.

    a write was acknowledged by one of 0 and 2       0 lost its memory after it: so 2 is the one that has it
    a read, 2 seconds later                          this client heard 2 all the time: an older answer is a lie

Where it cannot tell who has a write it says nothing of it.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Final, NamedTuple, TypeVar

from .client import RANKS, STALE

FOREVER: Final = 1 << 60
# No call takes longer, also in a process that was stopped in the middle of it.
CALL_MAX: Final = 10_000_000
# After an outage of a server, its older entries may count as misses for this long.
QUARANTINE: Final = 1_500_000


class Fault(NamedTuple):
    """What was done to a server, or to the line between it and one client."""

    server: int
    client: int | None
    what: str
    began: int
    ended: int
    # It lost memory, or may have.
    forgets: bool = False
    # Until then no client can detect the loss, and a write older than a lost one is accepted.
    unnoticed_until: int = 0
    # It certainly answered nothing from then until then.
    silent: tuple[int, int] = (0, 0)


class Write(NamedTuple):
    """A write that was acknowledged as the newest, and how many servers certainly have it; 0 if that is unknown."""

    client: int
    key: str
    began: int
    ended: int
    rank: int
    # 1: by the clock, its rank is this at least.
    timed: int
    has: int


class Read(NamedTuple):
    """What a client found; rank 0 for nothing."""

    client: int
    key: str
    began: int
    ended: int
    rank: int


class Stale(NamedTuple):
    """An answer that did not show newer writes: how long before the read the newest and the first of them were
    acknowledged, and whether a server still had the newest for certain."""

    newest: int
    first: int
    was_kept: bool


Item = TypeVar("Item", Read, Write)


class Oracle:
    """All that happened, and what was wrong with it."""

    def __init__(self, servers: int) -> None:
        self.servers = servers
        self.faults: list[Fault] = []
        # Who owns a key; all servers where that is not known.
        self.owners: Mapping[str, frozenset[int]] = {}
        self.writes: list[Write] = []
        self.reads: list[Read] = []
        self.broken: list[str] = []
        self.counts: Counter[str] = Counter()
        # The longest call of each client.
        self.slowest: Counter[int] = Counter()

    def take(self, client: int, log: Iterable[str]) -> None:
        """Reads what a client noted. The last line may be cut short: it was killed."""
        deaf: dict[tuple[int, int], int] = {}
        for line in log:
            if not line.endswith("\n"):
                continue
            what, *words = line.split()
            match what:
                case "read":
                    self.reads.append(Read(client, words[0], *map(int, words[1:])))
                case "write":
                    self.writes.append(Write(client, words[0], *map(int, words[1:])))
                case "deaf":
                    server, since, until = map(int, words)
                    deaf[server, since] = until
                case "failed":
                    self.counts[f"raised {words[2].partition('(')[0]}"] += 1
                case "wrong":
                    self.broken.append(f"client {client}: {' '.join(words)}")
            if what in ("read", "write", "failed"):
                began, ended = map(int, words[what != "failed" :][:2])
                self.slowest[client] = max(self.slowest[client], ended - began)
        self.faults += [Fault(server, client, "deaf", since, until) for (server, since), until in deaf.items()]

    def check(self) -> None:
        """Looks at every read and every write while it went on."""
        reads = _by_key(self.reads)
        for key, writes in _by_key(self.writes).items():
            history = _History(writes)
            for read in reads[key]:
                known = history.newest_before(read.began - STALE)
                if known is None or known.rank <= read.rank:
                    continue
                if read.rank and (write := self.newer(history, read, STALE)):
                    self.tell("F2", f"{read} is older than {write}", write, read)
                # It was the newest long before, and no client can have removed it.
                is_value = known.rank > history.highest_remove(read.ended)
                is_wrong_miss = not read.rank and is_value and not self.may_be_quarantined(read)
                if is_wrong_miss and self.has(known, read.began, read.ended, read.client):
                    self.tell("nothing is lost", f"{read} misses {known}", known, read)
            for late in writes:
                if late.has and not late.timed and (write := self.newer(history, late, 0)):
                    self.tell("newest wins", f"{late} was taken after {write}", write, late)
        self.counts += Counter(reads=len(self.reads), hits=sum(read.rank > 0 for read in self.reads))
        self.counts += Counter(writes=sum(write.has > 0 for write in self.writes))

    def may_be_quarantined(self, read: Read) -> bool:
        """Whether an owner of the key has just come back to this client."""
        owners = self.owners.get(read.key, range(self.servers))
        return any(
            fault.server in owners
            and fault.client in (None, read.client)
            and fault.ended <= read.ended
            and read.began <= fault.ended + QUARANTINE
            for fault in self.faults
        )

    def stale(self) -> list[Stale]:
        """All answers that were stale, also where no promise was broken. A miss shows nothing, so nothing old."""
        reads, found = _by_key(self.reads), []
        for key, writes in _by_key([write for write in self.writes if write.has]).items():
            history = _History(writes)
            for read in reads[key]:
                newest = history.newest_before(read.began)
                if read.rank and newest and newest.rank > read.rank:
                    first = history.first_above(read.rank)
                    was_kept = self.has(newest, read.began, read.ended, None)
                    found.append(Stale(read.began - newest.ended, read.began - first.ended, was_kept))
        return found

    def newer(self, history: "_History", of: Read | Write, stale: int) -> Write | None:
        """A newer write that was acknowledged so long before, and that this client could know of."""
        newest = history.newest_before(of.began - stale)
        if newest is None or newest.rank <= of.rank:
            return None
        newer = (write for write in history.before(of.began - stale) if write.rank > of.rank)
        return next((write for write in newer if self.has(write, of.began, of.ended, of.client)), None)

    def end(self, before: Sequence[Mapping[str, int]], after: Sequence[Mapping[str, int]], copies: int) -> None:
        """All is quiet and was repaired once. These are the ranks of what each server had before that, and has now."""
        newest = {key: max(held.get(key, 0) for held in after) for held in after for key in held}
        writes_of = _by_key(self.writes)
        evicts = any(fault.unnoticed_until == FOREVER for fault in self.faults)
        for key in {key for held in (*before, *after) for key in held}:
            had, has = ([held.get(key, 0) for held in all_held] for all_held in (before, after))
            if key in newest and (has.count(newest[key]), has.count(0)) != (copies, self.servers - copies):
                self.broken.append(f"F3: {copies} servers should have the same of {key}: had {had}, have {has}")
            # When a write is known that was evicted, what is older goes as well.
            if newest.get(key, 0) < max(had) and not (
                evicts and max(map(_highest, writes_of[key]), default=0) > max(had)
            ):
                self.broken.append(f"F4: what was newest of {key} is gone: had {had}, have {has}")
        # What came before a write that is lost is not promised to come back: it would be an old answer.
        for key, writes in writes_of.items():
            last = max(writes, key=_newness)
            if newest.get(key, 0) < last.rank and self.has(last, FOREVER, FOREVER, None):
                self.tell("F5", f"{last} is lost: {newest.get(key)}", last, last._replace(ended=FOREVER))

    def has(self, write: Write, began: int, ended: int, client: int | None) -> bool:
        """Whether it is certain that a server has a write until then, and that this client heard it all the time from 2
        seconds before it began."""
        may_have, are_sure = 0, 0
        for server in self.owners.get(write.key, range(self.servers)):
            faults = [fault for fault in self.faults if fault.server == server and fault.began <= ended]
            if any(write.began <= fault.ended and began <= fault.unnoticed_until for fault in faults):
                return False
            if any(
                fault.client in (None, write.client) and fault.silent[0] < write.began and write.ended < fault.silent[1]
                for fault in faults
            ):
                continue
            may_have += 1
            are_sure += not any(
                (fault.forgets and write.began <= fault.ended)
                or (client is not None and fault.client in (None, client) and began - STALE <= fault.ended)
                for fault in faults
            )
        return may_have - are_sure < write.has

    def tell(self, promise: str, what: str, known: Write, seen: Read | Write) -> None:
        """A promise was broken; with all that was wrong between the owners and these clients, from the write on."""
        owners, clients = self.owners.get(known.key, range(self.servers)), (None, known.client, seen.client)
        lines = [f"{promise}: {what}; owners {sorted(owners)}"]
        for fault in sorted(self.faults, key=lambda fault: fault.began):
            if (
                fault.server in owners
                and fault.client in clients
                and fault.ended >= known.began - STALE
                and fault.began <= seen.ended
            ):
                since, until = ((time - known.began) / 1e6 for time in (fault.began, fault.ended))
                lines.append(f"    {since:8.3f} to {until:6.3f} s: {fault.what} {fault.server}, {fault.client=}")
        self.broken.append("\n".join(lines))


class _History:
    """All writes of a key, in the order in which they ended."""

    def __init__(self, writes: list[Write]) -> None:
        writes.sort(key=lambda write: write.ended)
        self.writes, self.ends = writes, [write.ended for write in writes]
        self.newest = list(accumulate(writes, lambda one, other: max(one, other, key=_newness)))
        # A put that failed is retried as a remove.
        acknowledged = {(write.client, write.began) for write in writes if write.has}
        removes = [write for write in writes if write.rank % RANKS or (write.client, write.began) not in acknowledged]
        removes.sort(key=lambda write: write.began)
        self.removes, self.highest = [write.began for write in removes], list(accumulate(map(_highest, removes), max))

    def before(self, time: int) -> Iterable[Write]:
        """Those that had ended, the last one first."""
        return reversed(self.writes[: bisect_left(self.ends, time)])

    def newest_before(self, time: int) -> Write | None:
        """The newest of those that had ended."""
        count = bisect_left(self.ends, time)
        return self.newest[count - 1] if count else None

    def first_above(self, rank: int) -> Write:
        """The first that ended of those with a higher rank; there is one."""
        return self.newest[bisect_right(self.newest, rank, key=lambda write: write.rank)]

    def highest_remove(self, time: int) -> int:
        """No remove that had begun can have a higher rank."""
        count = bisect_left(self.removes, time)
        return self.highest[count - 1] if count else 0


def _highest(write: Write) -> int:
    """Its rank cannot be higher. One that is timed is made again above what it meets, for as long as it takes."""
    return write.rank + write.timed * RANKS * CALL_MAX


def _newness(write: Write) -> tuple[int, int]:
    return write.rank, write.has


def _by_key(items: Iterable[Item]) -> dict[str, list[Item]]:
    found: dict[str, list[Item]] = defaultdict(list)
    for item in items:
        found[item.key].append(item)
    return found
