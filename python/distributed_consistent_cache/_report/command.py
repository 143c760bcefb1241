"""The options and the output that `dccache report` and Django's `dccache_report` share."""

import argparse
import json
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from .._base.http_server import serve
from .._base.text import quoted
from .._core import Cache
from .build import read_report
from .server import ReportRoutes, is_local
from .text import as_text

_PORT_MAX: Final = 65_535


def add_output_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options that choose the output."""
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--json", action="store_true", help="print one JSON object and nothing else")
    output.add_argument("--serve", action="store_true", help="serve a dashboard, /metrics and /report.json")
    parser.add_argument("--port", type=port_number, default=0, help="the port for --serve (default: a free one)")
    parser.add_argument("--host", default="127.0.0.1", help="the address for --serve (default: 127.0.0.1)")
    parser.add_argument(
        "--allow-remote",
        action="store_true",
        help="allow a --host that other machines can reach; they can then read keys without a password",
    )


def port_number(text: str) -> int:
    """Parse the value of `--port`."""
    if not (text.isascii() and text.isdigit() and int(text) <= _PORT_MAX):
        raise argparse.ArgumentTypeError(f"must be a number from 0 to {_PORT_MAX}")
    return int(text)


def show(cache: Cache[Any], options: Mapping[str, Any], write: Callable[[str], object], **extra: Any) -> None:
    """Write the report, or serve it until interrupted. extra: further fields for JSON.

    Raises ValueError for a remote host that is not allowed, OSError if it cannot listen, and CacheError.
    """
    if not options["serve"]:
        report = read_report(cache)
        write(json.dumps(report | extra) if options["json"] else as_text(report))
        return

    if not (is_local(options["host"]) or options["allow_remote"]):
        raise ValueError(
            f"other machines can reach {quoted(options['host'])}, and could read keys; nothing was started. "
            "Pass --allow-remote if that is intended"
        )

    routes = ReportRoutes(cache).by_path()
    with serve(options["host"], options["port"], routes, is_local=is_local(options["host"])) as url:
        write(f"Serving the report at {url} (Ctrl-C stops it)")
        while True:
            time.sleep(1)
