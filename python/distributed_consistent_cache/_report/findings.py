"""Turns the figures of a report into findings: what is wrong, and what to do about it.

Wrong data and outages come first, then the causes of misses by how many they explain, then advice on settings.
"""

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from .._base.text import LOCAL_NODE_DOWN, about_server, percent, pluralize, size
from .tables import ago, duration

_FINDINGS_MAX: Final = 20

# Fewer misses than this are no evidence.
_MISSES_MIN: Final = 8
# Many misses of fewer new keys are a cold start: those keys are reused.
_NEW_KEYS_MIN: Final = 8
# The share of a group's calls from which a cause is a finding. Every cache has some misses of each kind.
_SHARES_MIN: Final = {"new_key": 0.5, "expired": 0.2, "never_stored": 0.3, "invalidated": 0.3}
_SHARE_OF_TIME_KEYS_MIN: Final = 0.02
_SHARE_OF_SERVER_CAUSES_MIN: Final = 0.02

_LARGE_VALUE_BYTES: Final = 1 << 20

# How `memoize` names the `self` of a method whose class has no `__cache_key__`. The id is masked.
# How the masked arguments of a missed call end, if `core/telemetry/profile/missed.rs` has found these in them.
_WITH_INSTANCE: Final = ", with an instance>)"
_WITH_TIME: Final = ", with a time>)"

_NOT_LIVE: Final = {
    "behind": "is lagging: it has missed recent writes",
    "cold": "needs a resync: it is new, or has lost data",
    "unheard": "is not in use yet: it has not answered a heartbeat, or is just back from an outage",
}

# The order of the kinds of findings.
_WRONG_DATA, _OUTAGE, _MISSES, _NOTICE, _SETTING = range(5)


class _Finding(NamedTuple):
    rank: int
    misses: int
    kind: str
    text: str
    action: str


def findings(report: Mapping[str, Any]) -> list[dict[str, str]]:
    """Return the findings, most important first. Each has a `kind`, a `text` and an `action`."""
    groups = [*report["functions"], *report["key_groups"]]
    found = [
        *_server_findings(report),
        *_lost_entry_findings(report, groups),
        *_process_findings(report),
        *_near_cache_findings(report),
    ]
    found += [finding for group in groups for finding in _group_findings(group, report["time"])]
    found.sort(key=lambda finding: (finding.rank, -finding.misses))
    return [{"kind": finding.kind, "text": finding.text, "action": finding.action} for finding in found[:_FINDINGS_MAX]]


def is_full(server: Mapping[str, Any]) -> bool:
    """Return whether a server has used most of its memory."""
    return bool(server["bytes_max"]) and server["bytes_used"] >= 0.75 * server["bytes_max"]


def _group_findings(group: Mapping[str, Any], now: float) -> Iterator[_Finding]:
    name = group["name"]
    calls = group["calls"]
    if group["mismatches"]:
        yield _Finding(
            _WRONG_DATA,
            group["mismatches"],
            "missing_invalidation",
            f"{name} served outdated values: {group['mismatches']:,} of {group['verified']:,} verified hits differed "
            "from a new result, and no invalidation explains that.",
            "Add the missing invalidation where its data changes, or lower its TTL. The process's log names a key.",
        )

    for cause, misses in group["misses_by_cause"].items():
        examples = group["missed_keys"]
        keys_with_time = [key for key in examples if _contains_time(key, now)] if cause == "new_key" else []
        has_time = 2 * len(keys_with_time) > len(examples)
        if cause == "new_key" and not has_time and group["new_keys"] < _NEW_KEYS_MIN:
            continue

        share_min = _SHARE_OF_TIME_KEYS_MIN if has_time else _SHARES_MIN.get(cause)
        if share_min is not None and misses >= max(_MISSES_MIN, share_min * calls):
            kind, text, action = _describe("time_in_key" if has_time else cause, group, keys_with_time or examples)
            yield _Finding(
                _MISSES, misses, kind, f"{percent(misses, calls)} of the calls for {name} miss {text}.", action
            )


def _describe(cause: str, group: Mapping[str, Any], keys: list[str]) -> tuple[str, str, str]:
    """Return the kind of finding for a cause, the end of its sentence, and the action."""
    example = f", as in {keys[0]}" if keys else ""
    timing = group["timings"].get("expired")

    match cause:
        case "time_in_key":
            text = f"because the key contains the current time{example}"
            return cause, text, "Remove the time from the key, for example with ignore=, and use a TTL."
        case "new_key" if keys and keys[0].endswith(_WITH_INSTANCE):
            action = "Give the class a __cache_key__ method, so that equal instances share their results."
            return "keys_not_reused", f"because results are cached per instance{example}", action
        case "new_key":
            action = (
                "Check whether the key contains the time, a request id or a random value, and remove that. "
                "If the cache has just started, wait until it is warm."
            )
            return "keys_not_reused", f"because each key is new{example}", action
        case "expired":
            text = "because the value has expired"
            if timing and timing["ttl"]:
                ttl = duration(timing["ttl"])
                gap = duration(timing["typical"])
                text += f": its TTL is {ttl}, and a key is read again about {gap} after it is written"
            return "ttl_too_short", text, "Raise the TTL well above the time between calls, and invalidate on changes."
        case "never_stored" if 2 * group["fills_lost"] > group["misses_by_cause"][cause]:
            action = (
                "Make the result picklable and small enough. The logger distributed_consistent_cache has the error."
            )
            return cause, f"because the computed result is not stored{example}", action
        case "never_stored":
            action = (
                "Store a value for absent data too (negative_ttl). If values are computed but rejected, the logger "
                "distributed_consistent_cache says why."
            )
            return cause, f"because no process stores a value for the key{example}", action

    text = "because the value was invalidated before it was read again"
    if dependency := next(iter(group["invalidated_by"]), None):
        text += f", most often through {dependency}"
    return "frequent_invalidation", text, "Invalidate single keys or narrower tags, or stop caching it."


def _contains_time(key: str, now: float) -> bool:
    """Return whether a key has a Unix time near `now`, a date of this year with a time, or a time with seconds."""
    if key.endswith(_WITH_TIME):
        return True

    for digits in re.findall(r"[0-9]{10,19}", key):
        if len(digits) % 3 == 1 and abs(int(digits[:10]) - now) < 86_400:
            return True

    year = datetime.fromtimestamp(now, UTC).year
    return re.search(rf"{year}(\D{{1,2}}\d\d?){{4}}|{year}\d{{4}}\D?\d{{4}}|\b\d\d:\d\d:\d\d\b", key) is not None


def _lost_entry_findings(report: Mapping[str, Any], groups: list[Mapping[str, Any]]) -> Iterator[_Finding]:
    """Report the causes that lie with the servers, for all groups together."""
    calls = report["calls"]
    servers = report["servers"]
    misses = {
        cause: count
        for cause, count in report["misses_by_cause"].items()
        if count >= max(_MISSES_MIN, _SHARE_OF_SERVER_CAUSES_MIN * calls)
    }

    evicting = [server for server in servers if server["evictions"]]
    limits = ", ".join(sorted({size(server["bytes_max"]) for server in evicting if server["bytes_max"]}))
    action = f"Raise maxmemory{f' (now {limits})' if limits else ''}, or store fewer or smaller values."
    subject = "The server evicts" if len(servers) == 1 else "The servers evict"

    if count := misses.get("evicted"):
        worst = max(groups, key=lambda group: group["misses_by_cause"].get("evicted", 0))
        text = f"{subject} entries"
        if timing := worst["timings"].get("evicted"):
            ttl = f"their TTL is {duration(timing['ttl'])}" if timing["ttl"] else "they have no TTL"
            text += f" within about {duration(timing['early'])} after they are written, although {ttl}"
        text += f". {percent(count, calls)} of all calls miss because there is too little memory"
        text += f", mostly in {worst['name']}."
        yield _Finding(_MISSES, count, "evictions", text, action)
    elif any(map(is_full, evicting)) and (not calls or "unknown" in misses):
        evictions = sum(server["evictions"] for server in evicting)
        text = f"{subject} entries because memory is full: {evictions:,} evictions since the start."
        yield _Finding(_MISSES, misses.get("unknown", 0), "evictions", text, action)

    if count := misses.get("lost"):
        text = f"{percent(count, calls)} of all calls miss a value that vanished before its TTL without an eviction."
        yield _Finding(_MISSES, count, "lost_entries", text, "Check for server restarts, failovers and FLUSHALL.")

    if count := misses.get("unreadable"):
        text = f"{percent(count, calls)} of all calls miss because the stored value cannot be read."
        action = "Check the values' types, and each worker's decode and signing_key."
        yield _Finding(_MISSES, count, "unreadable_values", text, action)

    if count := misses.get("server_unavailable"):
        text = f"{percent(count, calls)} of all calls miss because a server was down or catching up."
        yield _Finding(_MISSES, count, "server_unavailable", text, "Check the servers' logs and the network.")


def _server_findings(report: Mapping[str, Any]) -> Iterator[_Finding]:
    for server in report["servers"]:
        name = f"Server {server['url']}"
        if server["state"] == "down":
            text = f"{about_server(name, server['trouble'] or 'the server is down')}."
            action = "Check the server and the network. Restart or replace it."
            if server["url"].startswith("unix://"):
                action += f" {LOCAL_NODE_DOWN}"
            yield _Finding(_OUTAGE, 0, "server_down", text, action)
        elif server["state"] != "live":
            text = f"{name} {_NOT_LIVE[server['state']]}."
            yield _Finding(_NOTICE, 0, "server_not_live", text, "Wait, or run `dccache fleet repair`.")

        if server["policy"] == "noeviction" and is_full(server) and server["bytes_used"] > 0.95 * server["bytes_max"]:
            text = f"{name} is full and rejects writes, including the summaries for this report."
            yield _Finding(_OUTAGE, 0, "server_full", text, "Set maxmemory-policy to allkeys-lru, or raise maxmemory.")

        for advice in server["advice"]:
            problem, _, action = advice.rpartition(": ") if ": " in advice else (advice, "", "correct its settings")
            text = f"{about_server(name, problem)}."
            yield _Finding(_SETTING, 0, "server_setting", text, f"{action[:1].upper()}{action[1:]}.")


def _near_cache_findings(report: Mapping[str, Any]) -> Iterator[_Finding]:
    scope = report["near_scope"]
    kept = ", ".join(f"{prefix}*" for prefix in scope["kept"])
    pushed = ", ".join(f"{prefix}*" for prefix in scope["most_pushed"])

    decisions = {"is paused": scope["paused"], f"keeps only {kept or 'some keys'}": scope["narrowed"]}
    if decided := " and ".join(f"{decision} in {count:,}" for decision, count in decisions.items() if count):
        text = (
            f"The near cache {decided} of {report['processes']:,} processes: they had {scope['hits']:,} near-cache "
            f"hits for {scope['pushes']:,} invalidations{f', mostly for {pushed}' if pushed else ''}."
        )
        action = (
            "Nothing is required: other keys are read from the servers, and each process tries again by itself. To "
            "avoid those retries, give write-heavy keys their own cache, with another prefix and near=None."
        )
        yield _Finding(_NOTICE, 0, "near_cache_reduced", text, action)


def _process_findings(report: Mapping[str, Any]) -> Iterator[_Finding]:
    if pending := report["pending_invalidations"]:
        text = f"{pending:,} invalidations have not reached a server, so other processes may read outdated values."
        action = "Keep the processes running until their servers are reachable: they retry."
        yield _Finding(_WRONG_DATA, 0, "pending_invalidations", text, action)

    if len(report["releases"]) > 1:
        releases = ", ".join(
            f"{pluralize(release['processes'], 'worker')} on {release['version']} "
            f"(last seen {ago(report, release['time'])})"
            for release in report["releases"]
        )
        text = f"Workers of different releases share this cache: {releases}."
        action = (
            "Finish the upgrade or rollback. Until then, a memoized function whose keys differ between the releases is "
            "invalidated in only one of them: see the changelog. A stopped worker leaves the report within 4 minutes."
        )
        yield _Finding(_WRONG_DATA, 0, "mixed_releases", text, action)

    # The summaries are on the servers, so an outage hides them.
    if not report["processes"] and any(server["state"] != "down" for server in report["servers"]):
        text = "No process has published a summary recently."
        action = "Use the cache and wait 10 seconds. Check that the application does not set report_interval=None."
        yield _Finding(_NOTICE, 0, "no_summaries", text, action)

    if malformed := report["malformed_summaries"]:
        text = f"Malformed summaries were skipped: {malformed:,}."
        action = "Run this command with the application's version, and check what else writes under the prefix."
        yield _Finding(_NOTICE, 0, "malformed_summaries", text, action)

    for largest in report["largest_keys"][:1]:
        if largest["bytes"] >= _LARGE_VALUE_BYTES:
            text = (
                f"The value of {largest['key']} takes {size(largest['bytes'])}, and delays other calls when it is read."
            )
            yield _Finding(_NOTICE, 0, "large_value", text, "Split it, or cache only the part that is used.")
