"""Describes a fleet's zones and what may fail, in the same words for the commands and the report."""

from collections.abc import Mapping, Sequence
from typing import Any

from .._core import ServerStatus
from .text import pluralize


def tolerance_fields(servers: Sequence[ServerStatus]) -> dict[str, int | None]:
    """Return how many servers and zones may fail now. Each is None if the cache has no fleet, or no zones."""
    return {name: getattr(servers[0], name) if servers else None for name in ("servers_may_fail", "zones_may_fail")}


def tolerance_lines(fields: Mapping[str, Any]) -> list[str]:
    """Return the line that says what may fail, or no line if the cache has no fleet."""
    servers = fields.get("servers_may_fail")
    zones = fields.get("zones_may_fail")
    if servers is None:
        return []

    if servers == 0:
        tolerance = "no server" if zones is None else "no server and no zone"
    elif zones is None:
        tolerance = f"any {pluralize(servers, 'server')}"
    elif zones == 0:
        tolerance = f"any {pluralize(servers, 'server')}, but no whole zone"
    else:
        tolerance = f"any {pluralize(servers, 'server')}, or any {pluralize(zones, 'zone')}"
    return [f"May fail without losing keys: {tolerance}"]


def zone_label(server: Mapping[str, Any]) -> str:
    """Return a server's zone, `old -> new` while that changes, or "" if it has none."""
    zone = server.get("zone")
    next_zone = server.get("next_zone", zone)
    if zone == next_zone:
        return zone or ""
    return f"{zone or '(none)'} -> {next_zone or '(none)'}"


def zone_rows(servers: Sequence[Mapping[str, Any]]) -> list[list[str]]:
    """Return a row for each zone: its label, the ids of its servers, and how many of them are live."""
    rows = []
    for label in sorted(set(map(zone_label, servers)) - {""}):
        members = [server for server in servers if zone_label(server) == label]
        live = sum(server["state"] == "live" for server in members)
        rows.append([label, ", ".join(str(server["id"]) for server in members), f"{live} of {len(members)}"])
    return rows
