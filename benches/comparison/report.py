"""Formats the results of the comparison, for a terminal or for the manual."""

from collections.abc import Sequence
from typing import Final

from distributed_consistent_cache._text import table

from .rows import Result

HEADERS: Final = ("microseconds, unless named otherwise", "compared with", "this", "ratio")


def text(results: Sequence[Result]) -> str:
    """Return an aligned table with the targets, and the number of those that were missed."""
    verdicts = [_verdict(result) for result in results]
    rows = [[*_cells(result), *verdict] for result, verdict in zip(results, verdicts, strict=True)]
    plain = [[cell.replace("`", "") for cell in row] for row in rows]
    outcomes = [outcome for _, outcome in verdicts if outcome]
    summary = f"{outcomes.count('met')} of {len(outcomes)} targets are met."
    return f"{table([*HEADERS, 'at most', ''], plain, left=2)}\n\n{summary}"


def markdown(results: Sequence[Result]) -> str:
    """Return a Markdown table without the targets."""
    header, *rows = (f"| {' | '.join(cells)} |" for cells in (HEADERS, *map(_cells, results)))
    return "\n".join([header, "|---|---|--:|--:|", *rows])


def _cells(result: Result) -> list[str]:
    others = ", ".join(f"{name} {_figure(figure)}" for name, figure in result.others.items())
    return [result.row.name, others, _figure(result.this), "" if result.ratio is None else f"{result.ratio:.2f}"]


def _verdict(result: Result) -> tuple[str, str]:
    """Return the target and the outcome. A ratio without a peer has no outcome."""
    row = result.row
    if row.count_max is not None:
        return f"{row.count_max:g}", "met" if result.this <= row.count_max else "MISSED"
    if row.ratio_max is None:
        return "", ""
    outcome = "" if result.ratio is None else "met" if result.ratio <= row.ratio_max else "MISSED"
    return f"{row.ratio_max:.1f} x", outcome


def _figure(number: float) -> str:
    """Format a number with at least two significant digits, and a count without decimals."""
    if number >= 10 or number.is_integer():
        return f"{number:,.0f}"
    return f"{number:.1f}" if number >= 1 else f"{number:.2f}"
