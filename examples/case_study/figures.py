"""Turns the recorded requests into the table and the series of the case study."""

import math

from scenario import Request, Run, Timeline

# The width of a chart's bars.
STEP_SECONDS = 0.25


def stale_pages(run: Run) -> int:
    """Count the pages that lack an edit which had finished before they were requested."""

    def is_stale(view: Request) -> bool:
        earlier = (edit for edit in run.edits if edit.product == view.product and edit.ended < view.due)
        return any(edit.price is not None and edit.price > view.price for edit in earlier)

    return sum(is_stale(view) for view in run.views if view.price is not None)


def queries(run: Run, start: float, end: float) -> int:
    return sum(start <= query_time - run.started < end for query_time in run.query_times)


def latency_ms(run: Run, start: float, end: float, quantile: float) -> float:
    """Return a quantile of the latency. A request is timed from when it was due, so waiting for a thread counts."""
    latencies = sorted(view.ended - view.due for view in run.views if start <= view.due - run.started < end)
    return 1000 * latencies[math.ceil(quantile * len(latencies)) - 1] if latencies else 0


def table(runs: dict[str, Run], timeline: Timeline) -> str:
    """Return a Markdown table with a column for each setup."""
    rows = {
        "Steady: median latency, ms": lambda run: f"{latency_ms(run, 0, timeline.edits, 0.5):.1f}",
        "Edits: database queries": lambda run: f"{queries(run, timeline.edits, timeline.death):,}",
        "Server down: database queries": lambda run: f"{queries(run, timeline.death, timeline.restart):,}",
        "Server down: median latency, ms": lambda run: f"{latency_ms(run, timeline.death, timeline.restart, 0.5):.1f}",
        "Server down: slowest request, ms": lambda run: f"{latency_ms(run, timeline.death, timeline.restart, 1):.0f}",
        "Restarted: database queries": lambda run: f"{queries(run, timeline.restart, math.inf):,}",
        "Whole run: stale pages": lambda run: f"{stale_pages(run):,}",
        "Whole run: failed requests": lambda run: f"{sum(sent.price is None for sent in run.views + run.edits):,}",
    }

    lines = [f"| phase and figure | {' | '.join(runs)} |", f"|---|{'--:|' * len(runs)}"]
    lines += [f"| {name} | {' | '.join(map(cell, runs.values()))} |" for name, cell in rows.items()]
    return "\n".join(lines)


def query_rates(run: Run, timeline: Timeline) -> list[float]:
    return [queries(run, start, start + STEP_SECONDS) / STEP_SECONDS for start in _steps(timeline)]


def median_latencies_ms(run: Run, timeline: Timeline) -> list[float]:
    return [latency_ms(run, start, start + STEP_SECONDS, 0.5) for start in _steps(timeline)]


def _steps(timeline: Timeline) -> list[float]:
    return [number * STEP_SECONDS for number in range(round(timeline.end / STEP_SECONDS))]
