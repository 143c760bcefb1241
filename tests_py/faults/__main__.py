"""Runs fault scenarios on real servers and prints their reports. The exit code is 1 if one failed."""

import argparse
import itertools
import logging
import sys
import time
import traceback

from faults.report import Settings
from faults.scenarios import SCENARIOS, get_then_set, invalidation


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m faults", description=__doc__)
    parser.add_argument("scenario", nargs="*", help=f"any of {', '.join(SCENARIOS)}; all by default")
    parser.add_argument("--seed", type=int, default=1, help="the first seed (default: 1)")
    parser.add_argument("--minutes", type=float, default=0, help="repeat with the next seeds for this long")
    parser.add_argument("--long", action="store_true", help="more faults or more calls, for a quiet machine")
    parser.add_argument("--plain", action="store_true", help="use plain GET, SET and DEL, which must fail")
    parser.add_argument("--verbose", action="store_true", help="print the clients' log messages")
    options = parser.parse_args()
    known = invalidation.SCENARIOS | get_then_set.SCENARIOS if options.plain else SCENARIOS
    if unknown := set(options.scenario) - set(known):
        parser.error(f"unknown scenario: {', '.join(sorted(unknown))}. Choose from {', '.join(known)}")

    failures, deadline = [], time.monotonic() + 60 * options.minutes
    for seed in itertools.count(options.seed):
        for name in options.scenario or known:
            command = f"python -m faults {name} --seed {seed}{' --long' * options.long}{' --plain' * options.plain}"
            print(command, flush=True)
            try:
                report = known[name](Settings(seed, options.long, options.plain))
            except Exception:  # noqa: BLE001 - it is printed, and the other scenarios still run
                traceback.print_exc()
                failures.append(command)
                continue
            print(report, report.output if options.verbose else "", sep="\n", flush=True)
            if report.problems:
                failures.append(command)
        if time.monotonic() >= deadline:
            break
    print(f"{len(failures)} runs failed", *failures, sep="\n")
    return int(bool(failures))


if __name__ == "__main__":
    # The reports count the errors that the faults cause.
    logging.disable(logging.WARNING)
    sys.exit(main())
