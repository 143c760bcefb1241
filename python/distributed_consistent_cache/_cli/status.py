"""The `status` command: how a served cache is, in one look.

/api/stats.json  -->  its nodes or servers as a table, and what matters of it in words
"""

import argparse
from typing import Any, Final

from .._text import duration, percent, size, tables, wrapped
from . import http_client

HELP: Final = "tell how a served cache is: its nodes or servers, what they hold, what was found"

EXIT_NODE_DOWN: Final = 3


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare its options."""
    http_client.add_arguments(parser)
    parser.add_argument("--json", action="store_true", help="print one JSON object and nothing else")
    parser.epilog = (
        "Exit code: 0 if every node or server answers, 3 if one is down, 1 if no cache answers, 2 for wrong usage, "
        "130 if interrupted."
    )


def run(arguments: argparse.Namespace) -> int:
    """Ask and report."""

    def code(stats: dict[str, Any]) -> int:
        return 0 if all(node["live"] for node in stats["nodes"]) else EXIT_NODE_DOWN

    return http_client.ask(arguments, "/api/stats.json", summary, code)


def summary(stats: dict[str, Any]) -> str:
    """Its nodes or servers, and what matters of all of them together."""
    on_servers = is_on_servers(stats)
    gets = stats["hits"] + stats["misses"]
    down = sum(not node["live"] for node in stats["nodes"])
    reasons = sorted(stats["misses_by_reason"].items(), key=lambda pair: -pair[1])
    why = ", ".join(f"{name.replace('_', ' ')} {count:,}" for name, count in reasons if count)
    unseen = "missed writes that wait" if on_servers else "writes that not every owner has seen"
    beside = f"{stats['fleet']['retries']:,} calls asked again" if on_servers else f"{stats['evictions']:,} evictions"
    lines = [
        f"{len(stats['nodes'])} {'server' if on_servers else 'node'}{'s' if len(stats['nodes']) > 1 else ''}, "
        + _how_they_are(stats["nodes"], down),
        f"{gets:,} gets, {percent(stats['hits'], gets)} hits" + (f"; misses: {why}" if why else ""),
        f"{counted(stats, 'keys')} keys, {copies(stats)} copies of each; {counted(stats, 'unseen_writes')} {unseen}",
        f"{size(stats['bytes_used'])} of {limit(stats)} used; {beside}",
        process(stats),
        *(f"server {node['id']}: {why}" for node in stats["nodes"] for why in troubles(node)),
    ]
    return "\n".join(wrapped(line) for line in lines) + "\n\n" + nodes_table(stats["nodes"])


def is_on_servers(stats: dict[str, Any]) -> bool:
    """Whether servers have its entries."""
    return stats.get("fleet") is not None


def _how_they_are(nodes: list[dict[str, Any]], down: int) -> str:
    if down:
        return f"{down} of them down"
    late = sum(node["state"] != "live" for node in nodes)
    return f"{late} of them being brought what it lacks" if late else "all live"


def troubles(node: dict[str, Any]) -> list[str]:
    """Why a server is down, and what is wrong with how it is set up."""
    return [why for why in (node.get("trouble"), *node.get("advice", [])) if why]


def counted(stats: dict[str, Any], name: str) -> str:
    """A number that takes a while to count: it may not be there yet."""
    return "-" if stats[name] is None else f"{stats[name]:,}"


def copies(stats: dict[str, Any]) -> str:
    """How many there are of each key."""
    return "-" if stats["effective_copies"] is None else f"{stats['effective_copies']:.2f}"


def limit(stats: dict[str, Any]) -> str:
    """How much memory there is. Servers may have no limit."""
    return "no limit" if is_on_servers(stats) and not stats["bytes_max"] else size(stats["bytes_max"])


def process(stats: dict[str, Any]) -> str:
    """Which process it is: with several workers, each has a cache of its own."""
    of = stats["process"]
    return f"process {of['id']:d}" + (f", {of['program']}" if of["program"] else "")


def nodes_table(nodes: list[dict[str, Any]]) -> str:
    """One line for each node or server."""
    if any("address" in node for node in nodes):
        return _servers_table(nodes)
    headers = ["node", "state", "hits", "misses", "entries", "evictions", "used", "of"]
    rows = [
        [
            str(node["id"]),
            "live" if node["live"] else "down",
            f"{node['hits']:,}",
            f"{node['misses']:,}",
            f"{node['entries']:,}",
            f"{node['evictions']:,}",
            # The memory of a node that failed is gone.
            *((size(node["bytes_used"]), size(node["bytes_max"])) if node["bytes_max"] else ("-", "-")),
        ]
        for node in nodes
    ]
    return tables(headers, rows, left=2)


def _servers_table(servers: list[dict[str, Any]]) -> str:
    headers = ["server", "state", "hits", "misses", "answers in", "missed", "used", "of", "address"]
    rows = [
        [
            str(server["id"]),
            server["state"],
            f"{server['hits']:,}",
            f"{server['misses']:,}",
            "-" if server["round_trip"] is None else duration(server["round_trip"]),
            counted(server, "missed"),
            *(size(server[name]) if server[name] else "-" for name in ("bytes_used", "bytes_max")),
            server["address"],
        ]
        for server in servers
    ]
    return tables(headers, rows, left=2)
