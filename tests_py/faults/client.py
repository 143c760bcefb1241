"""A client process: `python -m faults.client WORKLOAD SETTINGS`.

Each line on stdin names a method of the workload. Its result goes to stdout as JSON.
"""

import faulthandler
import json
import logging
import os
import pkgutil
import sys

# A method that takes longer ends the process, with the stacks of all threads. The setting `hang_seconds` replaces it.
HANG_SECONDS = 60


def main(name: str, arguments: str) -> None:
    settings = json.loads(arguments)
    logging.basicConfig(format=f"%(asctime)s {settings['name']}: %(message)s", level=logging.INFO)
    hang_seconds = settings.pop("hang_seconds", HANG_SECONDS)
    workload = pkgutil.resolve_name(f"faults.workloads.{name}")(**settings)
    for line in sys.stdin:
        faulthandler.dump_traceback_later(hang_seconds, exit=True)
        print(json.dumps(getattr(workload, line.strip())()), flush=True)
        faulthandler.cancel_dump_traceback_later()
    # The harness has gone, so running calls are abandoned.
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
