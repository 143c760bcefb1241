"""Which Django database a row belongs to: that of its primary, if it was read from a replica.

Invariant: an alias counts as a replica only if the site says so. That the routers write a model to one database is not
enough: they often do that for every row, including one that was read from an archive or from another tenant's database.
"""

from __future__ import annotations

import copy
import sys
from typing import Any, Final

# A router may choose a replica at random. With 8 replicas, this many calls miss one with a chance of 1 in 500,000.
_ROUTER_CALLS_MAX: Final = 100

# By model and alias: the routers that were asked, and the primary. Many routers send all reads to the primary after a
# question about a write, so a hit must not ask again.
_primaries: dict[tuple[type, str], tuple[object, str]] = {}


def primary_of(row: Any) -> str | None:
    """Return the alias of the database that a saved model instance belongs to."""
    database = sys.modules["django.db"]
    alias: str | None = row._state.db
    aliases = database.connections.settings
    routers = database.router.routers

    if alias is None or len(aliases) == 1:
        return alias
    if mirrored := aliases.get(alias, {}).get("TEST", {}).get("MIRROR"):
        return str(mirrored)
    if not routers:
        return alias

    cached_routers, primary = _primaries.get((type(row), alias), (None, alias))
    if cached_routers is routers:
        return primary

    try:
        found = _routed_primary(database.router, row, alias)
    except Exception:  # noqa: BLE001 - a router may refuse a write in a read-only request, or need a current tenant
        return alias
    if found is None:
        # Not remembered: the routers may be avoiding the replicas only for now.
        return alias

    _primaries[type(row), alias] = routers, found
    return found


def _routed_primary(router: Any, row: Any, alias: str) -> str | None:
    """Return the alias to which the routers write a row, or None if they do not use `alias` for it."""

    def is_read(**hints: Any) -> bool:
        return any(router.db_for_read(type(row), **hints) == alias for _ in range(_ROUTER_CALLS_MAX))

    is_replica = is_read()
    primary: str = router.db_for_write(type(row), instance=row)
    if is_replica or primary == alias:
        return primary

    # A router for shards needs the row. Given the row itself, Django would fall back to the alias that it came from.
    written = object.__new__(type(row))
    vars(written).update(vars(row), _state=copy.copy(row._state))
    written._state.db = primary
    return primary if is_read(instance=written) else None
