"""The `explain` command: shows why a key is a hit or a miss, from `/api/explain.json` of a served cache."""

import argparse
from typing import Any, Final

from .._base.text import duration, size, tables, wrapped
from .._core import _label
from . import http_client

HELP: Final = "show why a key is a hit or a miss in a process that calls Cache.serve, and the state of each replica"


EXIT_MISS: Final = 3


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's options."""
    parser.add_argument("key", metavar="KEY", help="the key")
    http_client.add_arguments(parser)
    parser.add_argument("--json", action="store_true", help="print one JSON object and nothing else")
    parser.epilog = (
        "Changes nothing, not even LRU order. Exit code: 0 if a get would find it, 3 if not, 1 if no cache "
        "answers, 2 for wrong usage, 130 if interrupted."
    )


def run(arguments: argparse.Namespace) -> int:
    """Fetch and print the explanation."""
    try:
        arguments.key.encode()
    except UnicodeEncodeError:
        arguments.parser.error("KEY is not valid Unicode")

    def exit_code(explained: dict[str, Any]) -> int:
        return 0 if explained["hit"] else EXIT_MISS

    return http_client.ask(arguments, "/api/explain.json", summary, exit_code, key=arguments.key)


def summary(explained: dict[str, Any]) -> str:
    """Format the result of a get, and the state of each replica."""
    headers = ["node", "state", "synced", "entry", "timestamp", "size", "age", "ttl", "idle"]
    rows = [
        [
            str(owner["node"]),
            _label(owner["state"]),
            {True: "yes", False: "no", None: "-"}[owner["synced"]],
            _label(owner["knows"]),
            _or_dash(owner["timestamp"], str),
            _or_dash(owner["value_bytes"], size),
            _or_dash(owner["age"], duration),
            _or_dash(owner["ttl"], duration),
            _or_dash(owner["idle"], duration),
        ]
        for owner in explained["owners"]
    ]

    headline = wrapped(f"partition {explained['partition']}: {explained['sentence']}")
    return f"{headline}\n\n{tables(headers, rows, left=4)}"


def _or_dash(value: Any, format_value: Any) -> str:
    return "-" if value is None else str(format_value(value))
