"""A row of the comparison, and its interleaved measurement.

The sides of a row take turns of a few milliseconds, in a shuffled order, so that other load slows them all alike. The
figure of a side is the median of its turns.
"""

import contextlib
import gc
import random
import statistics
import sys
import time
import timeit
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeAlias

THIS: Final = "this"

# Long enough to warm the CPU's caches, and short enough that most turns are not preempted.
TURN_SECONDS: Final = 0.004
ROUNDS_MIN: Final = 3

# Runs one turn and returns its figure.
Turn: TypeAlias = Callable[[], float]
Sides: TypeAlias = Mapping[str, Turn]


@dataclass(frozen=True)
class Target:
    """A limit on a figure, or on its ratio to the best other side."""

    limit: float
    is_ratio: bool = False
    is_minimum: bool = False
    # The side to compare with, instead of the best one.
    peer: str | None = None


def ratio_max(limit: float, peer: str | None = None) -> Target:
    """Return the highest acceptable ratio to this peer, or to the best other side."""
    return Target(limit, is_ratio=True, peer=peer)


@dataclass(frozen=True)
class Result:
    """One line of the table."""

    name: str
    this: float
    others: Mapping[str, float]
    target: Target | None = None
    is_rate: bool = False

    @property
    def ratio(self) -> float | None:
        """This cache's figure divided by that of the target's peer or the best other one. None if there is none."""
        peer = self.target and self.target.peer
        candidates = [other for name, other in self.others.items() if peer in (None, name)]
        best = (max if self.is_rate else min)(candidates, default=0)
        return self.this / best if best else None


@dataclass(frozen=True)
class Row:
    """A comparison. Lower figures are better, unless they are rates."""

    name: str
    # Sets up the sides, one of which is `THIS`. It is called only if the row is selected.
    sides: Callable[[], contextlib.AbstractContextManager[Sides]]
    target: Target | None = None
    # A fixed number of rounds, for figures that hardly vary and for long turns.
    rounds: int | None = None
    is_rate: bool = False

    def measure(self, seconds: float) -> list[Result]:
        """Run rounds for about this long, after one that is not counted."""
        with self.sides() as sides:
            interleaved(sides, 1, 0)
            figures = interleaved(sides, self.rounds or ROUNDS_MIN, 0 if self.rounds else seconds)

        medians = {name: statistics.median(turns) for name, turns in figures.items()}
        return [compared(self.name, medians, self.target, is_rate=self.is_rate)]


@dataclass(frozen=True)
class Experiment:
    """A row that runs once and has several figures. Each gets a line, whose name continues the row's."""

    name: str
    run: Callable[[], Iterable[Result]]

    def measure(self, _seconds: float) -> list[Result]:
        """Run it."""
        return [replace(result, name=f"{self.name}: {result.name}") for result in self.run()]


Rows: TypeAlias = Iterator[Row | Experiment]


def measure_matching(rows: Iterable[Row | Experiment], words: Sequence[str], row_seconds: float) -> Iterator[Result]:
    """Measure the rows whose names contain one of the words, in any letter case. Without words, measure all."""
    for row in rows:
        if not words or any(word.lower() in row.name.lower() for word in words):
            if sys.stderr.isatty():
                print(f"measuring {row.name}", file=sys.stderr)
            yield from row.measure(row_seconds)


def figure(name: str, value: float, target: Target | None = None) -> Result:
    """Return a result that is compared with nothing."""
    return Result(name, value, {}, target)


def compared(name: str, figures: Mapping[str, float], target: Target | None = None, *, is_rate: bool = False) -> Result:
    """Return a result from the figure of each side, one of which is `THIS`."""
    others = {side: value for side, value in figures.items() if side != THIS}
    return Result(name, figures[THIS], others, target, is_rate)


def interleaved(sides: Sides, rounds_min: int, seconds: float) -> dict[str, list[float]]:
    """Give each side the same number of turns, for at least this many rounds and this long. Returns their figures."""
    figures: dict[str, list[float]] = {name: [] for name in sides}
    deadline = time.monotonic() + seconds

    while len(figures[THIS]) < rounds_min or time.monotonic() < deadline:
        for name in random.sample(list(sides), len(sides)):
            figures[name].append(sides[name]())
    return figures


def seconds_of(call: Callable[[], object]) -> float:
    """Return the wall time of one call."""
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def percentile(samples: Sequence[float], share: float) -> float:
    """Return the sample that this share of the samples is below."""
    return sorted(samples)[int(len(samples) * share)]


def timed(statement: str, *, setup: str = "", per: int = 1, **names: object) -> Turn:
    """Return a turn that gives the microseconds of a statement, with the garbage collector on.

    The statement is compiled into the timing loop, so no wrapper adds to its time. `setup` runs before each turn and
    is not timed. Both can use `names`, and `calls`, which is the number of calls in the turn. The time is divided
    by `per`, for a statement that handles several keys.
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
    return lambda: seconds_per_call(calls) / per * 1e6
