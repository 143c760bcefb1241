"""Runs scenarios and prints one line for each, then its old rows. In `tests_py`: `python -m guarantee`.

The exit code is 1 if an old row was read, a read raised, or a scenario could not run.
"""

import argparse
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor

from guarantee.runner import run
from guarantee.scenarios import SCENARIOS

DETAILS_SHOWN = 5


def main():
    parser = argparse.ArgumentParser(prog="python -m guarantee", description=__doc__)
    parser.add_argument("scenario", nargs="*", help=f"any of {', '.join(SCENARIOS)}; all by default")
    parser.add_argument("--seconds", type=float, default=120, help="the length of each scenario (default: 120)")
    parser.add_argument("--plain", action="store_true", help="use plain GET, SET and DEL instead of the cache")
    parser.add_argument("--jobs", type=int, default=1, help="how many scenarios run at once (default: 1)")
    parser.add_argument("--verbose", action="store_true", help="print every old row, each hit rate, and the log")
    options = parser.parse_args()
    names = options.scenario or list(SCENARIOS)
    if unknown := set(names) - set(SCENARIOS):
        parser.error(f"unknown scenario: {', '.join(sorted(unknown))}")
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")

    failed = False
    with ThreadPoolExecutor(options.jobs) as pool:
        runs = [(name, pool.submit(run, name, options.seconds, plain=options.plain)) for name in names]
        for name, future in runs:
            if error := future.exception():
                print(f"{name:<18} could not run", "".join(traceback.format_exception(error)), sep="\n", flush=True)
                failed = True
                continue
            result = future.result()
            details = result.details()
            failed |= bool(details)
            if options.verbose:
                details += [f"hit rate of {kind}: {rate:.0%}" for kind, rate in result.hit_rates.items()]
                details += result.log.splitlines()
            else:
                del details[DETAILS_SHOWN:]
            print(f"{name:<18} {result.summary()}", *details, sep="\n    ", flush=True)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
