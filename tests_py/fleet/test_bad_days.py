"""Real servers are killed, stopped, emptied, filled and cut off while processes use them, and no promise is broken.

`DCC_BAD_SECONDS` says for how long, two minutes if it does not: `make faults` runs them for half an hour.
"""

import os

import pytest

import outside

from .days import SECONDS, Day
from .oracle import Fault, Oracle, Read, Stale, Write

DAYS = range(1, 1 + round(float(os.environ.get("DCC_BAD_SECONDS", "120")) / (SECONDS + 5)))
# A fifth of the rate of `make faults`, which needs a whole core. It is still 800 calls a second over all threads.
RATE = 50


@pytest.mark.slow
@pytest.mark.timing
@outside.needs("server")
@pytest.mark.parametrize("seed", DAYS)
def test_a_bad_day_breaks_no_promise(seed: int) -> None:
    assert Day(seed, RATE).run().broken == []


# Seconds are short here: a write of 0 to 1, a later one of 1 to 2, and what is known of them in the 10th.
OLD = Write(client=1, key="key", began=0, ended=1, rank=2, timed=0, has=2)
NEW = OLD._replace(began=1, ended=2, rank=4)
LATE = 10_000_000


def broken(*happened: Fault | Write | Read, before: int = 4, after: tuple[int, int] = (4, 4)) -> set[str]:
    """Which promises were broken, when servers 0 and 1 own the key, and had this of it before the end and after it."""
    oracle = Oracle(3)
    oracle.owners = {"key": frozenset({0, 1})}
    oracle.writes = [OLD, NEW, *(write for write in happened if isinstance(write, Write))]
    oracle.reads = [read for read in happened if isinstance(read, Read)]
    oracle.faults = [fault for fault in happened if isinstance(fault, Fault)]
    oracle.check()
    oracle.end([{"key": before}, {}, {}], [{"key": after[0]}, {"key": after[1]}, {}], copies=2)
    return {line.partition(":")[0] for line in oracle.broken}


def test_the_oracle_catches_a_history_that_is_wrong() -> None:
    stale = Read(client=2, key="key", began=LATE, ended=LATE + 1, rank=2)
    assert broken() == broken(stale._replace(rank=4)) == set()
    assert broken(stale) == {"F2"}
    assert broken(stale._replace(began=3, ended=4)) == set(), "two seconds are allowed"
    assert broken(stale._replace(rank=0)) == {"nothing is lost"}
    perhaps = Write(client=1, key="key", began=5, ended=6, rank=5, timed=0, has=0)
    assert broken(stale._replace(rank=0), perhaps) == set(), "it may have been removed"
    assert broken(stale._replace(rank=0), perhaps._replace(has=2), before=5, after=(5, 5)) == set()
    tried = Write(client=1, key="key", began=LATE - 2, ended=LATE - 2, rank=6, timed=0, has=0)
    assert broken(stale._replace(rank=0), tried) == set(), "a put that failed invalidates its key"
    stored = tried._replace(ended=LATE - 1, has=2)
    assert broken(stale._replace(rank=0), tried, stored, before=6, after=(6, 6)) == {"nothing is lost"}
    assert broken(OLD._replace(began=LATE, ended=LATE + 1, rank=3)) == {"newest wins"}
    assert broken(after=(4, 2)) == {"F3"}
    assert broken(after=(2, 2)) == {"F4", "F5"}


def test_the_oracle_knows_who_may_have_forgotten_what_and_who_is_heard() -> None:
    stale = Read(client=2, key="key", began=LATE, ended=LATE + 1, rank=2)
    lost = [Fault(server, None, "killed", 5, 6, forgets=True) for server in (0, 1)]
    assert broken(stale, lost[0]) == {"F2"}, "the other one has it"
    assert broken(stale, *lost) == set()
    assert broken(before=2, after=(2, 2)) == {"F5"}
    assert broken(*lost, before=2, after=(2, 2)) == set()
    cut = Fault(1, 2, "cut", LATE - 1, LATE)
    assert broken(stale, lost[0], cut) == set(), "the one that has it is not heard"
    assert broken(stale, lost[0], cut._replace(client=3)) == {"F2"}, "another client is partitioned"
    # One server was away while one took the write: so it was the other.
    one, away = Write(1, "key", 20, 30, 6, 0, 1), Fault(0, None, "stopped", 9, 41, silent=(10, 40))
    assert broken(one, away, before=2) == {"F5"}
    assert broken(one, before=2, after=(4, 4)) == {"F5"}
    assert broken(one, lost[0]._replace(began=50, ended=60), before=2) == set()
    assert broken(one, lost[0]._replace(began=50, ended=60), away, before=2) == {"F5"}


def test_an_answer_is_as_stale_as_the_writes_are_old_that_it_does_not_show() -> None:
    def stale(rank: int, began: int = 10, *faults: Fault) -> list[Stale]:
        oracle = Oracle(2)
        newer, tried = OLD._replace(ended=5, rank=6), OLD._replace(ended=6, rank=8, has=0)
        oracle.writes, oracle.faults = [newer, tried, NEW, OLD], list(faults)
        oracle.reads = [Read(client=2, key="key", began=began, ended=99, rank=rank)]
        return oracle.stale()

    assert stale(2) == [Stale(newest=5, first=8, was_kept=True)]
    assert stale(4) == [Stale(newest=5, first=5, was_kept=True)]
    assert stale(2, 4) == [Stale(newest=2, first=2, was_kept=True)], "what is acknowledged later does not count"
    assert stale(6) == stale(8) == stale(0) == []
    lost = [Fault(server, None, "killed", 7, 8, forgets=True) for server in (0, 1)]
    assert stale(4, 10, *lost) == [Stale(newest=5, first=5, was_kept=False)]
