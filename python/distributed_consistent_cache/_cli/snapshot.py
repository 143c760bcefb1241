"""The `snapshot` command: inspects a file that `Cache.save` wrote.

info     reads only the header and the footer
verify   checks every byte, with a progress bar
"""

import argparse
import json
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from .. import SnapshotError, _core
from .._base import text as _text
from .progress import Progress

HELP: Final = "show what a snapshot holds, or verify its integrity"

EXIT_BROKEN: Final = 1


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's actions and their options."""
    actions = parser.add_subparsers(dest="action", metavar="action", required=True)
    for action, description in (
        ("info", "show what it holds; reads only the header and the footer"),
        ("verify", "read the whole file and check its integrity"),
    ):
        subparser = actions.add_parser(action, help=description, description=description)
        subparser.add_argument("path", metavar="PATH", type=_path, help="a file that Cache.save wrote")
        subparser.add_argument("--json", action="store_true", help="print one JSON object and nothing else")

    parser.epilog = (
        "Nothing is restored, and no value is unpickled. Exit code: 0 if the file is a snapshot (and intact, for "
        "verify), 1 if it is not or cannot be read, 2 for wrong usage, 130 if interrupted."
    )


def _path(text: str) -> str:
    if "://" in text and not Path(text).exists():
        raise argparse.ArgumentTypeError("must be a file that Cache.save wrote, not a URL")
    return text


def run(arguments: argparse.Namespace) -> int:
    """Inspect the file and print the result. Returns 1 if it is unreadable or corrupt."""
    started = time.perf_counter()
    try:
        if arguments.action == "info":
            info = _core.snapshot_info(arguments.path)
        else:
            info = _verify(arguments.path, show=not arguments.json)
    except (SnapshotError, OSError) as error:
        if arguments.json:
            print(json.dumps({"path": arguments.path, "valid": False, "error": str(error)}))
        else:
            print(f"error: {_text.escape_text(str(error))}", file=sys.stderr)
        return EXIT_BROKEN

    seconds = time.perf_counter() - started
    if arguments.json:
        result = {"path": arguments.path, "valid": True} | as_json(info)
        print(json.dumps(result if arguments.action == "info" else result | {"wall_seconds": seconds}))
        return 0

    if arguments.action == "verify":
        print()
    print(summary(info))
    if arguments.action == "verify":
        speed = _text.size(info.file_bytes / seconds)
        print(f"\nThe file is intact: every byte was checked, {speed} per second.")
    return 0


def _verify(path: str, *, show: bool) -> _core.SnapshotInfo:
    # This also fails early if the file is truncated or is not a snapshot.
    blocks = _core.snapshot_info(path).blocks
    if show:
        with Progress("blocks", blocks) as progress:
            return _core.verify_snapshot(path, progress=progress.step)

    # With --json, stdout carries only the result, so the bar goes to stderr.
    if sys.stderr.isatty():
        with Progress("blocks", blocks, sys.stderr) as progress:
            return _core.verify_snapshot(path, progress=progress.step)
    return _core.verify_snapshot(path)


def summary(info: _core.SnapshotInfo) -> str:
    """Format a snapshot's metadata as a table."""
    gossip = "none" if info.gossip_interval is None else f"every {_text.duration(info.gossip_interval)}"
    rows = [
        ["format", str(info.format)],
        ["saved at (UTC)", _utc_time(info.saved_at)],
        ["entries", f"{info.entries:,}"],
        ["removed keys", f"{info.removes:,}"],
        ["blocks", f"{info.blocks:,}"],
        ["records, uncompressed", _text.size(info.record_bytes)],
        ["file", _text.size(info.file_bytes)],
        ["nodes", str(info.nodes)],
        ["replicas", str(info.replicas)],
        ["node capacity", _text.size(info.node_capacity)],
        ["node entries", "any number" if info.node_entries is None else f"{info.node_entries:,}"],
        ["write quorum", info.write_quorum],
        ["read quorum", info.read_quorum],
        ["gossip", gossip],
        ["compression", info.compression or "none"],
        ["default ttl", "none" if info.default_ttl is None else _text.duration(info.default_ttl)],
    ]
    return _text.table(["what", "saved"], rows)


def _utc_time(microseconds: int) -> str:
    try:
        return datetime.fromtimestamp(microseconds // 1_000_000, UTC).strftime("%Y-%m-%d %H:%M:%S")
    except (OverflowError, ValueError, OSError):
        # Outside the range of `datetime`: the saving clock may have had any value.
        return f"{microseconds} us"


def as_json(info: _core.SnapshotInfo) -> dict[str, Any]:
    """Return the metadata as plain types: seconds, bytes, and microseconds since 1970 for `saved_at`."""
    names = (
        "format saved_at entries removes blocks record_bytes file_bytes nodes replicas node_capacity node_entries "
        "write_quorum read_quorum gossip_interval compression default_ttl"
    )
    return {name: getattr(info, name) for name in names.split()}
