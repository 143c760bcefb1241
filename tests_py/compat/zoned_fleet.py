"""Writes the fixture of the membership record's format 2: `python -m compat.zoned_fleet`, in the folder `tests_py`."""

import json
from pathlib import Path

from distributed_consistent_cache import Cache
from support.connecting import wait_until_live

from . import server_dump

FIXTURE = Path(__file__).with_suffix(".json")
ZONES = "aabbc"
ROWS = {f"row:{number}": (number, 1) for number in range(40)}
CHANGE = {"zones": {3: "c", 4: "d"}, "replicas": 3, "force": True}


def write(started):
    """Return the dumps of a fleet with zones, and of that fleet at the start of a change of its zones and replicas."""
    urls = [f"{server.url}?zone={zone}" for server, zone in zip(started, ZONES, strict=True)]
    with Cache.connect(urls, timeout=20, report_interval=None) as cache:
        wait_until_live(cache)
        cache.put_many({key: value for key, (value, _) in ROWS.items()}, 1)
        settled = [server_dump.dump(server) for server in started]
        cache.change_placement(**CHANGE)
    return {"settled": settled, "changing": [server_dump.dump(server) for server in started]}


if __name__ == "__main__":
    with server_dump.running(len(ZONES)) as servers:
        FIXTURE.write_text(json.dumps(write(servers), indent=1) + "\n", encoding="utf-8")
