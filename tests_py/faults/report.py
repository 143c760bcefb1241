"""The settings and the result of one run of a scenario."""

import statistics
from collections import Counter
from typing import NamedTuple

from faults.load import Load
from faults.oracle import Oracle

PROBLEMS_SHOWN = 5


class Settings(NamedTuple):
    seed: int = 1
    # More faults or more calls, and default timeouts. For a quiet machine.
    is_long: bool = False
    # Use plain GET, SET and DEL instead of the cache.
    is_plain: bool = False


class Findings:
    """The figures of a run, which has passed if it has no `problems`."""

    def __init__(self, figures: dict[str, object]) -> None:
        self.figures = figures
        self.problems: list[str] = []
        self.output = ""

    def expect(self, condition: object, problem: str) -> None:
        if not condition:
            self.problems.append(problem)

    def __str__(self) -> str:
        figures = [f"  {name:<28} {value or 'none'}" for name, value in self.figures.items()]
        return "\n".join([*figures, *(f"  FAILED {problem}" for problem in self.problems)])


class Report(Findings):
    """The findings of a run under load. Its problems begin with the oracle's violations."""

    def __init__(self, load: Load, oracle: Oracle) -> None:
        super().__init__({})
        self.violations = oracle.violations()
        self.output = load.output

        faults = list({(fault.name, fault.began, fault.client): fault for fault in load.history.faults}.values())
        self.problems = [violation.describe(faults) for violation in self.violations[:PROBLEMS_SHOWN]]
        lags = oracle.lags()
        self.figures |= {
            "faults": dict(Counter(fault.name for fault in faults)),
            "keys read": len(oracle.reads),
            "keys written": sum(call.copies > 0 for call in oracle.calls),
            "errors": dict(Counter(call.error.partition("(")[0] for call in oracle.calls if call.error)),
            "lagging answers": lags and f"{len(lags)}, median {statistics.median(lags):.3f} s, max {max(lags):.3f} s",
            "violations": dict(Counter(violation.cause or violation.rule for violation in self.violations)),
        }
