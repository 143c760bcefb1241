"""The `explain` command: shows why a key is a hit or a miss, on servers or in a served cache."""

import argparse
import json
from typing import Any, Final

from .._base.text import duration, escape_strings, size, tables, wrapped
from .._core import _label, look_at_servers
from . import fleet, http_client
from .caches import review_coverage

HELP: Final = "show why a key is a hit or a miss, and the state of each replica"


EXIT_MISS: Final = 3


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's options."""
    parser.add_argument("key", metavar="KEY", help="the key")
    http_client.add_arguments(parser, also_servers=True)
    parser.add_argument("--json", action="store_true", help="print one JSON object and nothing else")
    parser.epilog = (
        "Writes nothing, but a server counts it as a use of the key. Exit code: 0 if a get would find it, "
        "3 if not, 1 if no cache answers, 2 for wrong usage, 130 if interrupted."
    )


def run(arguments: argparse.Namespace) -> int:
    """Fetch and print the explanation."""
    try:
        arguments.key.encode()
    except UnicodeEncodeError:
        arguments.parser.error("KEY is not valid Unicode")

    if http_client.names_servers(arguments):
        return fleet.run_on_servers(arguments, _explain_on_servers)
    return http_client.ask(arguments, "/api/explain.json", summary, _exit_code, key=arguments.key)


def _explain_on_servers(arguments: argparse.Namespace, urls: list[str], prefix: str) -> int:
    review_coverage(urls, prefix)
    with look_at_servers(urls, prefix=prefix) as cache:
        explained = cache.explain(arguments.key).as_dict()

    print(json.dumps(explained) if arguments.json else summary(escape_strings(explained)))
    return _exit_code(explained)


def _exit_code(explained: dict[str, Any]) -> int:
    return 0 if explained["hit"] else EXIT_MISS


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
