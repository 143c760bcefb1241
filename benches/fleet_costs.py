"""How a fleet's costs grow with its size: what an idle client costs each server, and the reads of a resync.

python benches/fleet_costs.py [NODES/REPLICAS...]

The idle cost is the mean over all servers of an empty fleet with one client. For the resync, one server is flushed,
and the reads are the key lookups that hit on all servers until it is live again, including those of the heartbeats.
"""

import argparse
import contextlib
import logging
import tempfile
import time
from pathlib import Path
from typing import Final

from distributed_consistent_cache import Cache
from distributed_consistent_cache._base.text import table
from distributed_consistent_cache._cli import loopback
from distributed_consistent_cache._local import HOW_TO_INSTALL, program

SIZES: Final = ["5/3", "100/3", "100/100"]
IDLE_SECONDS: Final = 10
# The keys of the flushed server.
KEYS: Final = 1000
HEADERS: Final = ["nodes/replicas", "idle commands/s", "idle CPU, µs/s", "resync, s", "reads/key", "reads/key/replica"]


def total(servers: list[loopback.Server], *fields: str) -> list[float]:
    """Return the sum of each field of INFO over all servers."""
    texts = [server.command("INFO").splitlines() for server in servers]
    infos = [dict(line.split(":", 1) for line in text if ":" in line) for text in texts]
    return [sum(float(info[field]) for info in infos) for field in fields]


def measure_idle(servers: list[loopback.Server]) -> list[str]:
    """Return the commands and the CPU time that one server spends in a second."""
    fields = ("total_commands_processed", "used_cpu_user", "used_cpu_sys")
    began = time.monotonic()
    before = total(servers, *fields)
    time.sleep(IDLE_SECONDS)

    server_seconds = (time.monotonic() - began) * len(servers)
    after = total(servers, *fields)
    commands, user, system = ((new - old) / server_seconds for old, new in zip(before, after, strict=True))
    return [f"{commands:.0f}", f"{(user + system) * 1e6:.0f}"]


def measure_resync(cache: Cache[str], servers: list[loopback.Server], replicas: int) -> list[str]:
    """Return the time of a resync, and its reads for each key of the flushed server."""
    names = (f"row:{number}" for number in range(KEYS * len(servers) // replicas))
    cache.put_many(dict.fromkeys(names, "value"), 1)
    flushed = servers[-1]
    keys = int(flushed.command("DBSIZE"))

    (before,) = total(servers, "keyspace_hits")
    began = time.monotonic()
    flushed.command("FLUSHALL")
    if not loopback.eventually(lambda: int(flushed.command("DBSIZE")) > keys * 0.99 and is_in_sync(cache)):
        raise TimeoutError("the server was not refilled")

    seconds = time.monotonic() - began
    (after,) = total(servers, "keyspace_hits")
    reads = (after - before) / keys
    return [f"{seconds:.1f}", f"{reads:.1f}", f"{reads / replicas:.1f}"]


def is_in_sync(cache: Cache[str]) -> bool:
    """Return whether every server is live."""
    return all(server.state == "live" for server in cache.servers())


def measure(size: str) -> list[str]:
    """Return the row of a fleet of this size."""
    nodes, replicas = map(int, size.split("/"))
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        starting = (loopback.server(str(program()), Path(folder, str(node))) for node in range(nodes))
        servers = [stack.enter_context(server) for server in starting]
        urls = [server.url for server in servers]
        cache: Cache[str] = stack.enter_context(Cache.connect(urls, replicas=replicas, unsigned=True, timeout=5))

        cache.sync()
        return [size, *measure_idle(servers), *measure_resync(cache, servers, replicas)]


def main() -> None:
    """Measure each size, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sizes", nargs="*", default=SIZES, metavar="NODES/REPLICAS")
    sizes = parser.parse_args().sizes
    if program() is None:
        raise SystemExit(HOW_TO_INSTALL)

    logging.disable()
    print(table(HEADERS, map(measure, sizes)))


if __name__ == "__main__":
    main()
