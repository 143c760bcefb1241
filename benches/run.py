"""The benchmark runner. Each comparison is a row, defined in `comparison`, and a suite of rows prints as one table.

    python benches/run.py peers --quick memoize Django    only the rows whose names contain one of these words
    python benches/run.py peers --markdown                the same table in Markdown
    python benches/run.py instructions --builds OLD NEW   instructions per call of two unpacked wheels

The make targets install the peers first. A missed target is shown in the table, and does not change the exit code.
"""

import argparse
import logging
import sys
from pathlib import Path
from typing import Final

import server_costs
import single_holds
from comparison import (
    awaited,
    capacity,
    crowd,
    django_backends,
    fleet_requests,
    framework_hits,
    in_process,
    instructions,
    latency,
    load,
    memoization,
    mixed,
    report,
    round_trips,
    sweep,
    threads,
    typical,
    whole_requests,
    writes,
)
from comparison.rows import Result, measure_matching
from comparison.setup import Setup
from distributed_consistent_cache._local import HOW_TO_INSTALL

SUITES: Final = {
    "peers": (
        whole_requests.rows,
        fleet_requests.rows,
        mixed.rows,
        crowd.rows,
        django_backends.rows,
        writes.rows,
        typical.rows,
        sweep.rows,
        memoization.rows,
        framework_hits.rows,
        round_trips.rows,
        server_costs.idle_rows,
        single_holds.rows,
    ),
    "nodes": (in_process.node_rows, capacity.rows),
    "latency": (latency.rows,),
    "threads": (threads.rows,),
    "beside": (in_process.peer_rows, load.rows, awaited.rows),
    "instructions": (instructions.rows,),
}
ROW_SECONDS: Final = 5.0


def parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("suite", choices=SUITES)
    made.add_argument("words", nargs="*", help="measure only the rows whose names contain one of these")
    made.add_argument("--scale", type=float, default=1.0, help="multiplies times, rounds and large numbers of keys")
    made.add_argument("--quick", dest="scale", action="store_const", const=0.1, help="the same as --scale 0.1")
    made.add_argument("--markdown", action="store_true", help="print the table in Markdown, without targets")
    made.add_argument("--without", action="append", default=[], metavar="PEER", help="leave out this peer")
    made.add_argument("--seed", type=int, default=1, help="chooses the shapes of the typical values")
    made.add_argument("--threads", type=int, default=2, help="for `threads`: how many run at once")
    made.add_argument("--builds", nargs=2, type=Path, metavar=("OLD", "NEW"), help="for `instructions`")
    return made


def main() -> None:
    """Measure the selected rows and print the table."""
    arguments = parser().parse_intermixed_args()
    if (arguments.suite == "instructions") != bool(arguments.builds):
        parser().error("`instructions` needs --builds, and the other suites do not take it")
    results: list[Result] = []
    with Setup(arguments.scale, arguments.threads, arguments.builds or [], arguments.seed) as setup:
        setup.excluded.update(arguments.without)
        if not setup.has_servers:
            print(f"There is no server program, so only in-process rows run. {HOW_TO_INSTALL}", file=sys.stderr)
        for rows in SUITES[arguments.suite]:
            results += measure_matching(rows(setup), arguments.words, ROW_SECONDS * setup.scale)
        if setup.missing:
            print(f"Not installed, so not measured: {', '.join(sorted(setup.missing))}.", file=sys.stderr)
        if not results:
            parser().error(f"no row's name contains {' or '.join(map(repr, arguments.words))}")
        print(report.markdown(results) if arguments.markdown else report.text(results))
        print("\nA ratio compares with the peer that the target names, or else with the best one.")
        print(f"Measured with {', '.join(setup.software())}.")
        # Peers that cannot be closed would log the end of the server.
        logging.disable()


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        sys.exit(130)
