"""Compares this cache with the fastest Python peers, in one process, and prints one table.

    make bench                                       installs the peers and runs this
    python benches/peers.py --quick memoize Django   only the rows whose names contain one of these words
    python benches/peers.py --markdown               the table of docs/performance.md

The rows are defined in `comparison`. A missed target is shown in the table, and does not change the exit code.
"""

import argparse
import contextlib
import importlib.metadata
import logging
import platform
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from comparison import django_backends, memoization, report, round_trips
from comparison.rows import Row, measure
from distributed_consistent_cache._cli import loopback
from distributed_consistent_cache._local import program

# Seconds of measurement for each row.
FULL_SECONDS: Final = 5.0
QUICK_SECONDS: Final = 0.6

PEERS: Final = (*memoization.PEERS, *django_backends.PEERS)


def installed_versions() -> dict[str, str]:
    """Return the version of each peer that is installed."""
    versions = {}
    for peer in PEERS:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            versions[peer] = importlib.metadata.version(peer)
    return versions


def all_rows(server: loopback.Server | None, installed: set[str]) -> Iterator[Row]:
    """Return the rows in the order of the table. Without a server, only the in-process ones."""
    yield from memoization.rows(installed, server)
    if server is not None:
        yield from django_backends.rows(installed, server)
        yield from round_trips.rows(installed, server)


def main() -> int:
    """Measure the selected rows and print the table."""
    parser = argparse.ArgumentParser(description="Compare this cache with the fastest Python peers.")
    parser.add_argument("words", nargs="*", help="measure only the rows whose names contain one of these")
    parser.add_argument("--quick", action="store_true", help="fewer rounds: under a minute in all")
    parser.add_argument("--markdown", action="store_true", help="print the table for the manual, without targets")
    arguments = parser.parse_args()
    words = [word.lower() for word in arguments.words] or [""]
    seconds = QUICK_SECONDS if arguments.quick else FULL_SECONDS

    versions = installed_versions()
    if missing := [peer for peer in PEERS if peer not in versions]:
        print(f"Not installed, so not measured: {', '.join(missing)}. Some need Python 3.14.", file=sys.stderr)
    software = [f"CPython {platform.python_version()}"]
    results = []
    with contextlib.ExitStack() as stack:
        server = None
        if found := program():
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dccache-bench-")))
            server = stack.enter_context(loopback.server(found, folder / "server"))
            # Peers that cannot be closed would log the end of the server.
            stack.callback(logging.disable)
            valkey = server.info("valkey_version")
            software.append(f"Valkey {valkey}" if valkey else f"Redis {server.info('redis_version')}")
        else:
            print("No valkey-server or redis-server is on the PATH, so only in-process rows run.", file=sys.stderr)
        for row in all_rows(server, set(versions)):
            if any(word in row.name.lower() for word in words):
                if sys.stderr.isatty():
                    print(f"measuring {row.name}", file=sys.stderr)
                results.append(measure(row, seconds))
    if not results:
        parser.error(f"no row's name contains {' or '.join(map(repr, arguments.words))}")
    software += [f"{peer} {version}" for peer, version in versions.items()]
    print(report.markdown(results) if arguments.markdown else report.text(results))
    print(f"\nMeasured with {', '.join(software)}.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
