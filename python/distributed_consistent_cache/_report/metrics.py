"""Formats a report as OpenMetrics text.

All metrics are gauges: they cover the report's window, and so fall when an old period ends.

Invariant: keys are never labels, and the number of series is bounded.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from .._base.text import escape_text
from .tables import CAUSES

CONTENT_TYPE: Final = "application/openmetrics-text; version=1.0.0; charset=utf-8"

# Only the busiest functions, and the busiest namespaces, have series.
GROUPS_MAX: Final = 50

_TOTALS: Final = {
    "window_seconds": "The time that the other metrics cover",
    "processes": "Processes that have published a summary",
    "malformed_summaries": "Summaries that were skipped",
    "pending_invalidations": "Invalidations that have not reached a server",
    "servers_may_fail": "Servers of a fleet that may fail now without a loss of keys",
    "zones_may_fail": "Zones of a fleet that may fail now without a loss of keys",
}
_COUNTS: Final = {
    "calls": "Reads",
    "near_hits": "Hits in a near cache",
    "server_hits": "Hits on a server",
    "compute_seconds": "Time spent computing values",
    "saved_seconds": "Compute time that hits have saved",
    "bytes_written": "Bytes of the values that were stored",
    "verified": "Hits that were recomputed and compared",
    "mismatches": "Verified hits that were outdated",
}
_SERVER_GAUGES: Final = {
    "bytes_used": "Memory in use",
    "bytes_max": "The memory limit, or 0",
    "evictions": "Keys evicted since the server started, including those of other applications",
    "replicas": "Replicas that are connected to the server",
}

_Sample = tuple[Mapping[str, str], float | None]


def as_metrics(report: Mapping[str, Any]) -> str:
    """Return the metrics of a report."""
    lines = []
    for name, description, samples in _families(report):
        lines += [f"# HELP dcc_report_{name} {description}.", f"# TYPE dcc_report_{name} gauge"]
        # Escaping may give two names the same label, and a repeated series would fail the scrape.
        series = {_labels({"prefix": report["prefix"], **labels}): value for labels, value in samples}
        lines += [f"dcc_report_{name}{{{labels}}} {value}" for labels, value in series.items() if value is not None]
    return "\n".join([*lines, "# EOF", ""])


def _families(report: Mapping[str, Any]) -> Iterator[tuple[str, str, Iterable[_Sample]]]:
    for name, description in (_TOTALS | _COUNTS).items():
        yield name, description, [({}, report[name])]
    yield "misses", "Misses by cause", [({"cause": cause}, report["misses_by_cause"].get(cause, 0)) for cause in CAUSES]
    yield "stale_max_seconds", "Maximum staleness of near-cache hits", [({}, report["staleness"]["max_seconds"])]

    hidden = report["hidden_keys"]["kinds"] if report["hidden_keys"] else {}
    yield (
        "hidden_bytes",
        "Estimated memory of hidden keys",
        [({"kind": kind}, hidden[kind]["bytes"]) for kind in hidden],
    )

    kinds = [finding["kind"] for finding in report["findings"]]
    yield "findings", "Findings by kind", [({"kind": kind}, kinds.count(kind)) for kind in kinds]

    for label in ("function", "namespace"):
        groups = report[f"{label}s"][:GROUPS_MAX]
        for name, description in _COUNTS.items():
            yield f"{label}_{name}", description, [({label: group["name"]}, group[name]) for group in groups]

    servers = [({"server": server["address"]}, server) for server in report["servers"]]
    yield (
        "server_up",
        "1 if the server answers",
        [(labels, int(server["state"] != "down")) for labels, server in servers],
    )
    yield (
        "server_zone",
        "1 for the server's zone",
        [({**labels, "zone": server["zone"]}, 1) for labels, server in servers if server["zone"]],
    )
    for name, description in _SERVER_GAUGES.items():
        yield f"server_{name}", description, [(labels, server[name]) for labels, server in servers]


def _labels(labels: Mapping[str, str]) -> str:
    escaped = {name: escape_text(text).replace("\\", "\\\\").replace('"', '\\"') for name, text in labels.items()}
    return ",".join(f'{name}="{text}"' for name, text in escaped.items())
