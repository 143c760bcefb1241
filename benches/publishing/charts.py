"""The charts of the performance and benchmark pages."""

import busy
from comparison import mixed
from comparison.django_backends import VCACHE
from comparison.rows import THIS
from comparison.whole_requests import ROUND_TRIP_SECONDS, SHAPES

from . import line_chart
from .bar_chart import Bar, draw
from .saved import Figures, rows_under


def charts(figures: Figures) -> dict[str, str]:
    """Return each chart by its file name."""
    workloads = [mixed.workload_name(*workload) for workload in mixed.TARGETS]
    return {
        "requests.svg": draw(
            f"Latency of a Django request, {ROUND_TRIP_SECONDS * 1e3:g} ms from the server",
            "Median milliseconds. Shorter is better. Each group has its own scale.",
            {shape.name: _request_bars(figures, shape.name, "latency") for shape in SHAPES},
        ),
        "requests-cpu.svg": draw(
            "CPU time of a Django request: workers + server",
            "Median milliseconds. Shorter is better. Each group has its own scale.",
            {shape.name: _request_bars(figures, shape.name, "client CPU", "server CPU") for shape in SHAPES},
        ),
        "busy.svg": line_chart.draw(
            f"Latency of {busy.THREADS:,} threads on one core, by load",
            "p99 of get in milliseconds, from when it was due. Logarithmic scale.",
            rows_under(figures, f"{busy.NAME}: p99 of `get`, ms: "),
        ),
        "mixed.svg": draw(
            f"Calls per CPU-second, relative to {VCACHE}",
            "Workers and server together. Longer is better. Each group has its own scale.",
            {workload: _mixed_bars(figures, workload) for workload in workloads},
        ),
    }


def _request_bars(figures: Figures, shape: str, *labels: str) -> list[Bar]:
    parts = [figures[f"whole request, {shape}: {label}, ms"] for label in labels]
    return [
        Bar("this cache" if side == THIS else side, [part[side] for part in parts], side == THIS) for side in parts[0]
    ]


def _mixed_bars(figures: Figures, workload: str) -> list[Bar]:
    first = figures[f"calls per CPU-second: {workload}: first seconds"]
    settled = figures[f"calls per CPU-second: {workload}: settled"]
    return [
        Bar(f"this cache, first {mixed.FIRST_SECONDS} s", [first[THIS] / first[VCACHE]], is_this=True),
        Bar(f"this cache, after {mixed.SETTLE_SECONDS} s", [settled[THIS] / settled[VCACHE]], is_this=True),
        Bar(VCACHE, [1], is_this=False),
    ]
