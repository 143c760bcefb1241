"""`dccache fleet repair --watch`: a client that makes no calls, so that a fleet is repaired without an application.

The client's background thread does the work, as in any other client. This module only prints what changes.

Invariant: it outlasts any outage of the servers, and is safe to end at any time.
"""

import json
import time
from typing import Any, Final, NoReturn

from .._base.text import escape_text, server_fields
from .._core import Cache, _label, _ServerOps

POLL_SECONDS: Final = 0.1


def run(urls: list[str], prefix: str, *, as_json: bool) -> NoReturn:
    """Repair until interrupted. Prints one line at the start, and one for each change."""
    with _ServerOps.connect_for_repair(urls, prefix) as cache:
        printed = ""
        while True:
            status = fleet_status(cache)
            summary = _summary(status)
            if summary != printed:
                now = time.strftime("%Y-%m-%dT%H:%M:%S%z")
                print(json.dumps({"time": now, **status}) if as_json else f"{now}  {summary}", flush=True)
                printed = summary
            time.sleep(POLL_SECONDS)


def fleet_status(cache: Cache[Any]) -> dict[str, Any]:
    """Return the status as plain types. It is `well` if every server is in sync and no keys are moving."""
    servers = [server_fields(server) for server in _ServerOps.peek(cache)]
    is_rebalancing = any(_ServerOps.rebalancing(cache))
    is_healthy = all(server["state"] == "live" for server in servers) and not is_rebalancing
    return {
        "well": is_healthy,
        "replicas": cache.replicas,
        "rebalancing": is_rebalancing,
        "waits_for": _ServerOps.awaited_leavers(cache),
        "servers": servers,
    }


def _summary(status: dict[str, Any]) -> str:
    servers = status["servers"]
    problems = [
        f"server {server['id']} ({escape_text(server['url'])}): {_label(server['state'])}"
        for server in servers
        if server["state"] != "live"
    ]
    moving = ["keys are moving"] if status["rebalancing"] else []
    return "; ".join([f"{len(servers) - len(problems)} of {len(servers)} live", *problems, *moving])
