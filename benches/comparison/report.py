"""Formats the results of the comparison, for a terminal or as Markdown."""

from collections.abc import Sequence
from typing import Final

from distributed_consistent_cache._base.text import table

from .rows import Result

HEADERS: Final = ("microseconds, unless named otherwise", "compared with", "this", "ratio")


def text(results: Sequence[Result]) -> str:
    """Return an aligned table with the targets, and the number of those that were missed."""
    verdicts = [_verdict(result) for result in results]
    rows = [[*_cells(result), *verdict] for result, verdict in zip(results, verdicts, strict=True)]
    plain = [[cell.replace("`", "") for cell in row] for row in rows]
    outcomes = [outcome for _, outcome in verdicts if outcome]
    summary = f"{outcomes.count('met')} of {len(outcomes)} targets are met."
    return table([*HEADERS, "target", ""], plain, left=2) + (f"\n\n{summary}" if outcomes else "")


def markdown(results: Sequence[Result]) -> str:
    """Return a Markdown table without the targets."""
    header, *rows = (f"| {' | '.join(cells)} |" for cells in (HEADERS, *map(_cells, results)))
    return "\n".join([header, "|---|---|--:|--:|", *rows])


def _cells(result: Result) -> list[str]:
    others = ", ".join(f"{name} {format_figure(figure)}" for name, figure in result.others.items())
    return [result.name, others, format_figure(result.this), "" if result.ratio is None else f"{result.ratio:.2f}"]


def _verdict(result: Result) -> tuple[str, str]:
    """Return the target and the outcome. A ratio without a peer has no outcome."""
    target = result.target
    if target is None:
        return "", ""
    shown = f"{'>=' if target.is_minimum else '<='} {target.limit:g}{' x' if target.is_ratio else ''}"
    shown += f" {target.peer}" if target.peer else ""
    measured = result.ratio if target.is_ratio else result.this
    if measured is None:
        return shown, ""
    is_met = measured >= target.limit if target.is_minimum else measured <= target.limit
    return shown, "met" if is_met else "MISSED"


def format_figure(number: float) -> str:
    """Format a number with two decimals, and a count or a large number without."""
    if number >= 10 or number == int(number):
        return f"{number:,.0f}"
    return f"{number:.2f}"
