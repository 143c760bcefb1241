"""The `metrics` command: prints `/metrics` of a served cache, as Prometheus would scrape it."""

import argparse
import json
import sys
from typing import Final

from .._base.text import escape_text
from . import http_client

HELP: Final = "print the metrics of a process that calls Cache.serve, as Prometheus scrapes them"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's options."""
    http_client.add_arguments(parser)
    parser.add_argument(
        "--json", action="store_true", help="print one JSON object that maps each sample's name and labels to its value"
    )
    parser.epilog = "Exit code: 0, 1 if no cache answers, 2 for wrong usage, 130 if interrupted."


def run(arguments: argparse.Namespace) -> int:
    """Fetch and print the metrics."""
    url = http_client.address(arguments)
    try:
        text = http_client.fetch(url, "/metrics")
        with http_client.understood(url):
            result = json.dumps(samples(text)) + "\n" if arguments.json else escape_text(text, keep="\n")
    except http_client.UnreachableError as error:
        print(f"error: {error}", file=sys.stderr)
        return http_client.EXIT_UNREACHABLE
    sys.stdout.write(result)
    return 0


def samples(text: str) -> dict[str, float]:
    """Parse the Prometheus text format into values by sample name, including labels.

    Whole numbers are parsed as int, because timestamps have more digits than a float holds.
    """
    lines = (line for line in text.split("\n") if line and not line.startswith("#"))
    return {name: _number(value) for name, _, value in (line.rpartition(" ") for line in lines)}


def _number(value: str) -> float:
    return int(value) if value.isascii() and value.isdigit() else float(value)
