"""A row of the comparison, and its interleaved measurement.

The sides of a row take turns of a few milliseconds, in a shuffled order, so that other load slows them all alike. The
figure of a side is the median of its turns.
"""

import contextlib
import gc
import random
import statistics
import time
import timeit
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

THIS: Final = "this"

# Long enough to warm the CPU's caches, and short enough that most turns are not preempted.
TURN_SECONDS: Final = 0.004
ROUNDS_MIN: Final = 3

# Runs one turn and returns its figure.
Turn: TypeAlias = Callable[[], float]
Sides: TypeAlias = Mapping[str, Turn]


@dataclass(frozen=True)
class Row:
    """What to measure. Lower figures are better."""

    name: str
    # Sets up the sides, one of which is `THIS`. It is called only if the row is selected.
    sides: Callable[[], contextlib.AbstractContextManager[Sides]]
    # The highest acceptable ratio to the best other side.
    ratio_max: float | None = None
    # The highest acceptable figure, for rows that count something.
    count_max: float | None = None
    # A fixed number of rounds, for figures that hardly vary.
    rounds: int | None = None


@dataclass(frozen=True)
class Result:
    """The figures of a row."""

    row: Row
    this: float
    others: Mapping[str, float]

    @property
    def ratio(self) -> float | None:
        """This cache's figure divided by the best other one, or None if there is none."""
        best = min(self.others.values(), default=0)
        return self.this / best if best else None


def measure(row: Row, seconds: float) -> Result:
    """Run rounds for about this long, after one that is not counted."""
    with row.sides() as sides:
        figures: dict[str, list[float]] = {name: [] for name in sides}
        for turn in sides.values():
            turn()
        deadline = time.monotonic() + (0 if row.rounds else seconds)
        while len(figures[THIS]) < (row.rounds or ROUNDS_MIN) or time.monotonic() < deadline:
            for name in random.sample(list(sides), len(sides)):
                figures[name].append(sides[name]())
    medians = {name: statistics.median(turns) for name, turns in figures.items()}
    return Result(row, medians.pop(THIS), medians)


def timed(statement: str, *, setup: str = "", **names: object) -> Turn:
    """Return a turn that gives the microseconds of a statement, with the garbage collector on.

    The statement is compiled into the timing loop, so no wrapper adds to its time. `setup` runs before each turn and
    is not timed. Both can use `names`, and `calls`, which is the number of calls in the turn.
    """
    scope = {**names, "gc": gc}
    timer = timeit.Timer(statement, f"gc.enable()\n{setup}", globals=scope)

    def seconds_per_call(calls: int) -> float:
        scope["calls"] = calls
        return timer.timeit(calls) / calls

    # The first call may connect or miss. The second estimate corrects the clock's overhead in the first.
    calls = 1
    seconds_per_call(calls)
    for _ in range(2):
        calls = max(1, round(TURN_SECONDS / min(seconds_per_call(calls) for _ in range(3))))
    return lambda: seconds_per_call(calls) * 1e6
