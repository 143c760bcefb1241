"""The `top` command: polls `/api/stats.json` of a served cache and shows rates per second.

On a terminal it redraws in place. Elsewhere it prints one block per sample.
"""

import argparse
import json
import os
import shutil
import sys
import time
from typing import Any, Final

from .._base.text import duration, escape_strings, escape_text, percent, size, table, tables, wrapped
from . import http_client
from .status import copies, counted, is_on_servers, limit, nodes_table, process

HELP: Final = "watch a process that calls Cache.serve: calls per second, hits, latencies, nodes or servers"

INTERVAL_SECONDS: Final = 2.0


CLEAR: Final = "\x1b[H\x1b[J"
HIDE_CURSOR: Final = "\x1b[?25l"
SHOW_CURSOR: Final = "\x1b[?25h"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's options."""
    http_client.add_arguments(parser)
    parser.add_argument(
        "--interval",
        type=_interval,
        default=INTERVAL_SECONDS,
        metavar="SECONDS",
        help=f"time between samples, 0.1 to 3600 (default: {INTERVAL_SECONDS:g})",
    )
    parser.add_argument("--count", type=_count, metavar="N", help="stop after N samples (default: run until Ctrl-C)")
    parser.add_argument("--json", action="store_true", help="print each sample as one line of JSON")
    parser.epilog = (
        "If the output is not a terminal, samples are printed in sequence, without control characters. "
        "Exit code: 0, also after Ctrl-C, 1 if no cache answers, 2 for wrong usage."
    )


def _interval(text: str) -> float:
    seconds = float(text)
    if not 0.1 <= seconds <= 3600:
        raise argparse.ArgumentTypeError(f"{text} is not from 0.1 to 3600")
    return seconds


def _count(text: str) -> int:
    count = int(text)
    if count < 1:
        raise argparse.ArgumentTypeError(f"{text} is not 1 or more")
    return count


def run(arguments: argparse.Namespace) -> int:
    """Poll and print until the count is reached or the user interrupts."""
    url = http_client.address(arguments)
    on_terminal = not arguments.json and sys.stdout.isatty() and os.environ.get("TERM") != "dumb"

    try:
        if on_terminal:
            sys.stdout.write(HIDE_CURSOR)
        return _watch(arguments, url, on_terminal=on_terminal)
    except KeyboardInterrupt:
        return 0
    finally:
        if on_terminal:
            sys.stdout.write(SHOW_CURSOR)
            sys.stdout.flush()


def _watch(arguments: argparse.Namespace, url: str, *, on_terminal: bool) -> int:
    previous: dict[str, Any] | None = None
    previously_sampled_at = 0.0
    samples = 0

    while True:
        try:
            stats = http_client.fetch_json(url, "/api/stats.json")
            sampled_at = time.monotonic()
            with http_client.understood(url):
                plain = page(escape_text(url), escape_strings(stats), previous, sampled_at - previously_sampled_at)
            text = json.dumps(stats) if arguments.json else plain
        except http_client.UnreachableError as error:
            if previous is None or not on_terminal:
                print(f"error: {error}", file=sys.stderr)
                return http_client.EXIT_UNREACHABLE
            # On a terminal, keep polling: the cache may come back.
            sys.stdout.write(f"{CLEAR}{error}\n\nretrying every {arguments.interval:g} s; Ctrl-C to quit\n")
        else:
            previous = stats
            previously_sampled_at = sampled_at
            if on_terminal:
                sys.stdout.write(CLEAR + _crop(text))
            else:
                print(text if arguments.json or samples == 0 else f"\n{text}")

        sys.stdout.flush()
        samples += 1
        if samples == arguments.count:
            return 0
        time.sleep(arguments.interval)


def _crop(text: str) -> str:
    """Crop a page to the size of the terminal."""
    columns, lines = shutil.get_terminal_size()
    kept = text.splitlines()
    if len(kept) > lines - 1:
        hidden = len(kept) - (lines - 2)
        kept = [*kept[: lines - 2], f".. and {hidden} more lines"]
    return "\n".join(line[: columns - 1] for line in kept) + "\n"


def page(url: str, stats: dict[str, Any], before: dict[str, Any] | None, seconds: float) -> str:
    """Format one sample: rates since the previous one, or totals since the cache was created if it is the first."""
    counts = _counts(stats)
    on_servers = is_on_servers(stats)
    if before is None:
        title = "totals since the start"
        baseline = dict.fromkeys(counts, 0)
        interval = 1.0
    else:
        title = f"per second, over the last {duration(seconds)}"
        baseline = _counts(before)
        interval = seconds

    def rate(count: int) -> str:
        per_second = count / interval
        return f"{per_second:,.1f}" if 0 < per_second < 10 and before is not None else f"{per_second:,.0f}"

    # The counters of a restarted cache start again at 0.
    deltas = {name: max(count - baseline[name], 0) for name, count in counts.items()}
    gets = deltas["hits"] + deltas["misses"]
    calls = [
        ["gets", rate(gets)],
        ["  hit rate", percent(deltas["hits"], gets)],
        ["puts", rate(deltas["puts"])],
        ["removes", rate(deltas["removes"])],
        ["retries", rate(deltas["retries"])] if on_servers else ["evictions", rate(deltas["evictions"])],
        ["gossip", size(deltas["gossip_bytes"] / interval)],
    ]

    contents = [
        ["keys", counted(stats, "keys")],
        ["replicas per key", copies(stats)],
        ["missed writes" if on_servers else "unreplicated writes", counted(stats, "unseen_writes")],
        ["unsynced partitions", f"{stats['unsynced_partitions']:,}"],
        ["used", size(stats["bytes_used"])],
        ["limit", limit(stats)],
    ]
    if on_servers:
        # Only in-process nodes gossip.
        del calls[5], contents[3]

    latencies = [
        [call, *(duration(times[name]) for name in ("p50", "p90", "p99", "p999", "max"))]
        for call, times in stats["latency"].items()
        if times["count"]
    ]

    parts = [
        f"{url}  {time.strftime('%H:%M:%S')}  {title}\n{wrapped(process(stats))}",
        _side_by_side(table(["calls", ""], calls), table(["contents", ""], contents)),
    ]
    if latencies:
        parts.append(tables(["latency", "p50", "p90", "p99", "p99.9", "max"], latencies))
    parts.append(nodes_table(stats["nodes"]))
    return "\n\n".join(parts)


def _counts(stats: dict[str, Any]) -> dict[str, int]:
    """Return the counters, which only increase."""
    names = ("hits", "misses", "puts", "removes", "evictions", "gossip_bytes")
    return {name: stats[name] for name in names} | {"retries": (stats.get("fleet") or {}).get("retries", 0)}


def _side_by_side(left: str, right: str) -> str:
    rows = left.splitlines()
    width = max(map(len, rows))
    return "\n".join(
        f"{left_row:<{width}}    {right_row}".rstrip()
        for left_row, right_row in zip(rows, right.splitlines(), strict=True)
    )
