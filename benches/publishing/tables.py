"""The generated parts of the performance page. Each follows a line `<!--name-->`, and ends at a blank line."""

import re
from collections.abc import Iterable, Mapping
from typing import Final

import busy
from comparison import sweep, typical
from comparison.django_backends import PEERS, REDIS
from comparison.report import format_figure
from comparison.rows import THIS
from comparison.whole_requests import FIRST_SECONDS, SHAPES
from comparison.writes import FLOOR, STATES, WRITES
from server_costs import LISTENERS

from .saved import Figures, Saved, rows_under

# The name of each benchmark row, by its label in the table.
CALLS: Final = {
    "hot `get`": "Django `get`, hot key",
    "`get`, `near=None`": "Django `get` from the server",
    "`get_many`, `near=None`": "Django `get_many` of 100 from the server",
    "`set`": "Django `set`",
    "`set_many`": "Django `set_many` of 100",
    "`add`": "Django `add`",
    "`get_or_set` miss": "Django `get_or_set`, a miss",
    "`incr`": "Django `incr`",
    "`delete`": "Django `delete`",
}
MEMOIZED: Final = {call: f"memoized {call}" for call in ('`f("user:1")`', '`f(user="user:1")`')}
SERVERS: Final = {
    "64 threads, calls/s": "calls per second: 64 threads, 95 % reads, no near cache",
    "1,000 tasks, reads/s": "calls per second: 1,000 asyncio tasks, no near cache",
}

GENERATED_PART: Final = re.compile(r"^(<!--([\w-]+)-->\n\n)(?:.+\n)+", re.MULTILINE)


def rewrite(page: str, saved: Saved) -> str:
    """Return the page with new generated parts. Raises KeyError for a missing row or peer."""
    figures = saved.figures

    def sides_of(rows: Mapping[str, str]) -> Figures:
        return {label: figures[name] for label, name in rows.items()}

    parts = {
        "conditions": f"Measured with {', '.join(saved.conditions)}.",
        "requests": _requests(figures),
        "calls": _table("µs", sides_of(CALLS), [THIS, *PEERS]),
        "writes": _writes(figures),
        "typical": _typical(figures),
        "in-process": _sweep(figures),
        "memoized": _table("memoized, µs", sides_of(MEMOIZED)),
        "servers": _table("load", sides_of(SERVERS), [THIS, "redis-py", "valkey-glide"]),
        "fan-out": _table("listeners", {f"{count}": _own(figures, f"fan-out to {count}: ") for count in LISTENERS}),
        "idle": _idle(figures),
        "busy": _busy(figures),
    }
    return GENERATED_PART.sub(lambda found: f"{found[1]}{parts[found[2]]}\n", page)


def _table(corner: str, rows: Mapping[str, Mapping[str, float | str]], columns: Iterable[str] | None = None) -> str:
    """Return a Markdown table. By default, it has the columns of the first row."""
    headers = list(columns or next(iter(rows.values())))
    lines = [f"| {corner} | {' | '.join(headers)} |", "|---|" + "--:|" * len(headers)]

    for label, row in rows.items():
        values = [row[header] for header in headers]
        cells = [value if isinstance(value, str) else format_figure(value) for value in values]
        lines.append(f"| {label} | {' | '.join(cells)} |")
    return "\n".join(lines)


def _own(figures: Figures, prefix: str) -> dict[str, float]:
    """Return this cache's figure in each row with this prefix, by the rest of the row's name."""
    return {name.removeprefix(prefix): sides[THIS] for name, sides in figures.items() if name.startswith(prefix)}


def _requests(figures: Figures) -> str:
    def ratio(shape: str, label: str) -> str:
        sides = figures[f"whole request, {shape}: {label}, ms"]
        value = sides[THIS] / sides[REDIS]
        return f"{value:.3f}" if value < 0.1 else f"{value:.2f}"

    columns = {
        "first request": "first request",
        f"first {FIRST_SECONDS} s": f"mean of the first {FIRST_SECONDS} s",
        "median": "latency",
    }
    rows = {shape.name: {header: ratio(shape.name, label) for header, label in columns.items()} for shape in SHAPES}
    return _table(f"latency relative to {REDIS}", rows)


def _typical(figures: Figures) -> str:
    def cell(call: str, kind: str) -> str:
        sides = figures[f"{typical.NAME}, `{call}`: {kind}"]
        if kind == typical.MEAN:
            return f"**{sides[THIS]:.2f}**"
        return f"**{sides[THIS] / sides[sweep.CACHEBOX]:.2f}** ({format_figure(sides[THIS])} µs)"

    rows = {kind: {f"`{call}`": cell(call, kind) for call in typical.CALLS} for kind in (*typical.KINDS, typical.MEAN)}
    return _table("time over that of cachebox with pickle", rows)


def _sweep(figures: Figures) -> str:
    def cell(point: sweep.Point, call: str) -> str:
        sides = figures[f"{sweep.NAME}, {point.name}: `{call}`"]
        this, locked_dict, cachebox = (format_figure(sides[side]) for side in (THIS, sweep.DICT, sweep.CACHEBOX))
        return f"**{this}** ({locked_dict}; {cachebox})"

    rows = {point.name: {f"`{call}`, µs": cell(point, call) for call in sweep.CALLS} for point in sweep.POINTS}
    return _table("nodes / replicas, value", rows)


def _writes(figures: Figures) -> str:
    def ratio(row: str) -> str:
        sides = figures[row]
        floor = f" ({sides[FLOOR] / sides[REDIS]:.2f})" if FLOOR in sides else ""
        return f"{sides[THIS] / sides[REDIS]:.2f}{floor}"

    rows = {
        f"{write.name}, {cost}": {state: ratio(f"cost of {write.name}, {state}: {cost}") for state in STATES}
        for cost in ("time", "server CPU")
        for write in WRITES
    }
    return _table(f"relative to {REDIS}", rows)


def _busy(figures: Figures) -> str:
    rows = rows_under(figures, f"{busy.NAME}: p99 of `get`, ms: ")
    rows[f"calls/s with {busy.UNPACED}"] = figures[f"{busy.NAME}: calls/s: {busy.UNPACED}"]
    for load, sides in rows_under(figures, f"{busy.NAME}: failed calls: ").items():
        rows[f"failed calls with {load}"] = sides
    return _table("p99 of `get`, ms", rows)


def _idle(figures: Figures) -> str:
    own = _own(figures, "idle clients: ")
    connections = own["connections for 10,000"]
    rows: dict[str, dict[str, float | str]] = {
        "1": {"server CPU": f"{own['server CPU per client and second']:.0f} µs/s", "connections": connections / 10_000},
        "10,000, projected": {"server CPU": f"{own['percent of a core for 10,000']:.0f} %", "connections": connections},
    }
    return _table("clients", rows)
