"""Reads the summaries and the servers' state, and sums them into the report: a dict of JSON types.

Invariant: the work depends on the number of processes, not on the number of keys.
"""

import re
import time
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any, Final, TypeAlias

from .. import _core
from .._base.text import server_fields
from .._base.zones import tolerance_fields
from .._core import Cache, ServerStatus
from .causes import Causes, explain
from .findings import findings, is_full
from .summary import Group, GroupName, NearScope, Summary, parse

Report: TypeAlias = dict[str, Any]

_ROWS_MAX: Final = 200
_WORKERS_MAX: Final = 2000
_RELEASES_MAX: Final = 10
_TOP_KEYS: Final = 10
_DIGEST: Final = re.compile(r"~[0-9a-f]{16}")
# The group of the keys of `CacheMiddleware`.
_PAGES_PREFIX: Final = "page2:"

# A full server may have just evicted the summaries. Their processes publish them again within a second.
_REREADS_WHEN_FULL: Final = 5
_REREAD_SECONDS: Final = 0.3

# About what a fleet's hint takes: a key's name and a header.
_HINT_BYTES: Final = 120

# The cause for each reason that a client counts. The traces explain the other two.
_CAUSES: Final = {
    "removed": "invalidated",
    "invalidated": "invalidated",
    "unreadable": "unreadable",
    "superseded": "server_unavailable",
    "server_down": "server_unavailable",
    "cold": "server_unavailable",
    "behind": "server_unavailable",
}
_UNTRACED: Final = {"never_seen": "unknown", "expired": "expired"}


def read_report(cache: Cache[Any]) -> Report:
    """Return the report on a cache on servers. Raises CacheError for any other."""
    surveys = [_core.survey_servers(cache)]
    if any(is_full(_server_row(server, "")) for server in cache.servers()):
        for _ in range(_REREADS_WHEN_FULL):
            time.sleep(_REREAD_SECONDS)
            surveys.append(_core.survey_servers(cache))

    survey = surveys[-1]
    info = survey["info"]
    statuses = cache.servers()
    servers = [_server_row(server, info.get(server.id, "")) for server in statuses]
    summaries, malformed = _newest({stored for reading in surveys for stored in reading["summaries"]})
    has_evicted = any(server["evictions"] != 0 for server in servers)

    report = {
        "prefix": survey["prefix"],
        "time": survey["time_ms"] / 1000,
        "window_seconds": _window_seconds(survey, summaries),
        "malformed_summaries": malformed,
        **_process_totals(summaries),
        **_release_totals(summaries),
        **_group_totals(summaries, has_evicted=has_evicted),
        **_top_keys(summaries),
        "hidden_keys": _hidden_totals(cache, survey, servers),
        "client_replicas": cache.replicas,
        **tolerance_fields(statuses),
        "servers": servers,
    }
    return {"findings": findings(report), **report}


def _newest(stored: Iterable[_core._StoredSummary]) -> tuple[list[Summary], int]:
    """Return the newest summary of each process and period, oldest first, and the number of malformed ones."""
    newest: dict[tuple[int, bytes], Summary] = {}
    malformed = set()
    for published in stored:
        source = published.period, published.process
        summary = parse(published.process, published.data)
        known = newest.get(source)
        if summary is None:
            malformed.add(source)
        elif known is None or known.time_ms < summary.time_ms:
            newest[source] = summary

    return sorted(newest.values(), key=lambda summary: summary.time_ms), len(malformed)


def _window_seconds(survey: "_core._Survey", summaries: list[Summary]) -> float:
    """Return the time that the summaries cover. It is less than the survey's if all processes are new."""
    started_ms = min((summary.started_ms for summary in summaries), default=0)
    since_ms = max(survey["since_ms"], started_ms)
    return max(0, survey["time_ms"] - since_ms) / 1000


def _server_row(status: ServerStatus, info: str) -> dict[str, Any]:
    fields = {name: value for name, _, value in (line.partition(":") for line in info.splitlines())}
    replicas = fields.get("connected_slaves", "")
    is_valid_count = replicas.isascii() and replicas.isdigit() and len(replicas) < 10

    return server_fields(status) | {"replicas": int(replicas) if is_valid_count else None}


def _hidden_totals(cache: Cache[Any], survey: "_core._Survey", servers: list[dict[str, Any]]) -> dict[str, Any] | None:
    """Return the estimates for the keys that hold no value of the user's, or None without a sample."""
    rows = _core._hidden_keys(cache)
    if rows is None:
        return None

    kinds = {row["kind"]: {"keys": row["keys"], "bytes": row["bytes"]} for row in rows}
    # Summaries and hints are in a few large hashes, which a sample misses.
    kinds["other"]["bytes"] += sum(len(summary.data) for summary in survey["summaries"])
    kinds["other"]["bytes"] += _HINT_BYTES * sum(server["missed"] or 0 for server in servers)

    hidden_bytes = sum(kind["bytes"] for kind in kinds.values())
    used_bytes = sum(server["bytes_used"] or 0 for server in servers if server["state"] != "down")
    return {
        "keys": sum(kind["keys"] for kind in kinds.values()),
        "bytes": hidden_bytes,
        "memory_share": min(1.0, hidden_bytes / used_bytes) if used_bytes else None,
        "kinds": kinds,
    }


def _process_totals(summaries: list[Summary]) -> dict[str, Any]:
    latest = {summary.process: summary for summary in summaries}.values()
    return {
        "processes": len(latest),
        "pending_invalidations": sum(summary.pending for summary in latest),
        "staleness": {
            "compared": sum(summary.compared for summary in latest),
            "stale": sum(summary.stale for summary in latest),
            "max_seconds": max((summary.stale_max_seconds for summary in latest), default=0.0),
        },
        "near_scope": _near_scope_totals([summary.near_scope for summary in latest if summary.near_scope]),
    }


def _near_scope_totals(scopes: list[NearScope]) -> dict[str, Any]:
    def most_common(prefixes: Iterable[str]) -> list[str]:
        return [prefix for prefix, _ in Counter(filter(None, prefixes)).most_common(_TOP_KEYS)]

    return {
        "paused": sum(not scope.prefixes for scope in scopes),
        "narrowed": sum(bool(scope.prefixes) for scope in scopes),
        "hits": sum(scope.hits for scope in scopes),
        "pushes": sum(scope.pushes for scope in scopes),
        "kept": most_common(prefix for scope in scopes for prefix in scope.prefixes),
        "most_pushed": most_common(scope.most_pushed for scope in scopes),
    }


def _release_totals(summaries: list[Summary]) -> dict[str, Any]:
    latest = {summary.process: summary for summary in summaries}.values()
    counts = Counter(summary.version for summary in latest)
    times = {summary.version: summary.time_ms / 1000 for summary in summaries}
    # The rarest release comes first, so that a forgotten worker is listed however many others there are.
    workers = sorted(latest, key=lambda summary: (counts[summary.version], summary.version, -summary.time_ms))

    return {
        "releases": [
            {"version": version, "processes": count, "time": times[version]}
            for version, count in counts.most_common(_RELEASES_MAX)
        ],
        "workers": [
            {"pid": worker.pid, "version": worker.version, "time": worker.time_ms / 1000}
            for worker in workers[:_WORKERS_MAX]
        ],
    }


def _group_totals(summaries: list[Summary], *, has_evicted: bool) -> dict[str, Any]:
    by_name: defaultdict[GroupName, list[tuple[bytes, Group]]] = defaultdict(list)
    for summary in summaries:
        for group in summary.groups:
            by_name[group.name].append((summary.process, group))

    clears = {summary.cleared_ms for summary in summaries}
    groups = [
        _group_row(name, process_groups, clears, has_evicted=has_evicted) for name, process_groups in by_name.items()
    ]

    # The digest in the name of a script's function is noise, unless it tells two versions apart.
    short_name_counts = Counter(_DIGEST.sub("", row["name"]) for row in groups)
    for row in groups:
        if row["function"] and short_name_counts[plain := _DIGEST.sub("", row["name"])] == 1:
            row["name"] = plain
    groups.sort(key=lambda group: (not group["mismatches"], -group["calls"]))

    by_namespace: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
    for row in groups:
        by_namespace[row["namespace"]].append(row)
    namespaces = [{"name": name, **_sum(parts)} for name, parts in by_namespace.items() if name]
    namespaces.sort(key=lambda namespace: -namespace["calls"])

    return {
        **_sum(groups),
        "functions": [group for group in groups if group["function"]][:_ROWS_MAX],
        "namespaces": namespaces[:_ROWS_MAX],
        "key_groups": [group for group in groups if not group["function"]][:_ROWS_MAX],
    }


def _group_row(
    name: GroupName, process_groups: list[tuple[bytes, Group]], clears_ms: set[int], *, has_evicted: bool
) -> dict[str, Any]:
    counts: Counter[str] = Counter()
    invalidated_by: Counter[str] = Counter()
    for _, group in process_groups:
        counts.update(group.counts)
        for dependency, count in group.invalidated_by.items():
            invalidated_by[_DIGEST.sub("", dependency)] += count

    traces = ((process, group.trace) for process, group in process_groups if group.trace is not None)
    causes = explain(traces, clears_ms)
    _drop_repeated_misses(counts)
    misses = _misses_by_cause(counts, causes)
    if not has_evicted and "evicted" in misses:
        misses["lost"] = misses.pop("evicted")
    if name.prefix.startswith(_PAGES_PREFIX):
        # The middleware looks up every request, but stores only cacheable responses. The others are no misses.
        misses |= {"never_stored": 0, "new_key": min(misses.get("new_key", 0), counts["writes"])}
        misses = {cause: count for cause, count in misses.items() if count}

    # Reads that repeat a call's first one, or found a value with a cleared tag, were counted as hits.
    net_near = counts["near_hits"] - counts["near_repeats"] - counts["invalidated"]
    net_server = counts["server_hits"] - counts["repeats"]
    # A negative count is taken from the other one.
    near = max(0, net_near + min(0, net_server))
    server = max(0, net_server + min(0, net_near))

    compute_seconds = counts["compute_us"] / 1e6
    totals = {
        "near_hits": near,
        "server_hits": server,
        "misses_by_cause": misses,
        "compute_seconds": compute_seconds,
        "saved_seconds": compute_seconds / counts["computed"] * (near + server) if counts["computed"] else 0.0,
        "bytes_written": counts["bytes"],
        **{counter: counts[counter] for counter in ("writes", "computed", "fills_lost", "verified", "mismatches")},
    }

    return {
        "name": _label(name),
        **name._asdict(),
        **_sum([totals]),
        "invalidated_by": dict(invalidated_by.most_common(_TOP_KEYS)),
        "missed_keys": list({group.missed: None for _, group in reversed(process_groups) if group.missed})[:4],
        "new_keys": min(causes.new_keys, misses.get("new_key", 0)),
        "timings": {
            cause: causes.timings[cause]._asdict() for cause in ("evicted", "expired") if cause in causes.timings
        },
    }


def _drop_repeated_misses(counts: Counter[str]) -> None:
    """Subtract the misses whose call has read again. Their reasons are unknown, so the likeliest go first."""
    remaining = counts["repeated_misses"]
    for reason in (*_UNTRACED, "removed", "unreadable", "server_down"):
        dropped = min(remaining, counts[reason])
        counts[reason] -= dropped
        remaining -= dropped


def _misses_by_cause(counts: Counter[str], causes: Causes) -> dict[str, int]:
    misses: Counter[str] = Counter()
    for reason, cause in (_CAUSES if causes.shares else _CAUSES | _UNTRACED).items():
        misses[cause] += counts[reason]

    traced = sum(counts[reason] for reason in _UNTRACED)
    assigned = 0
    share_so_far = 0.0
    for cause, share in causes.shares.items():
        # Rounding the running sum keeps the total exact.
        share_so_far += share
        part = round(traced * share_so_far) - assigned
        misses[cause] += part
        assigned += part
    return dict(+misses)


def _label(name: GroupName) -> str:
    if name.function:
        return f"{name.function} in {name.namespace}" if name.namespace else name.function
    if name.namespace:
        return f"namespace {name.namespace}"
    if name.prefix == ":":
        # Django's keys start with ":VERSION:" if there is no KEY_PREFIX.
        return "other Django keys"
    return f"{name.prefix}*" if name.prefix else "other keys"


def _sum(parts: list[dict[str, Any]]) -> dict[str, Any]:
    added = "near_hits server_hits computed compute_seconds saved_seconds writes bytes_written"
    total = {name: sum(part[name] for part in parts) for name in f"{added} fills_lost verified mismatches".split()}

    causes: Counter[str] = Counter()
    for part in parts:
        causes.update(part["misses_by_cause"])

    hits = total["near_hits"] + total["server_hits"]
    misses = causes.total()
    return {
        "calls": hits + misses,
        "hits": hits,
        "hit_rate": hits / (hits + misses) if hits + misses else None,
        "misses": misses,
        "misses_by_cause": dict(causes.most_common()),
        **total,
    }


def _top_keys(summaries: list[Summary]) -> dict[str, Any]:
    reads: Counter[str] = Counter()
    sizes: Counter[str] = Counter()
    for summary in summaries:
        for key, count in summary.hottest:
            reads[key] += count
        for key, size in summary.largest:
            sizes[key] = max(sizes[key], size)

    return {
        "hottest_keys": [{"key": key, "reads": count} for key, count in reads.most_common(_TOP_KEYS)],
        "largest_keys": [{"key": key, "bytes": size} for key, size in sizes.most_common(_TOP_KEYS)],
    }
