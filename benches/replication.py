"""What a full cache loses when nodes fail: replays request traces on three in-process nodes and on three servers.

python benches/replication.py [TRACE_FILE...]

A trace is a gzip file with one integer key a line. Without one, a Zipf trace is generated. Each request is a `get`,
and a `put` after a miss. With two replicas a quarter of the trace's keys fit, so the memory turns over at least four
times. One replica gets the same memory. Then one node fails, or all restart empty, one after the other.

The loss is counted in the most recently used third of the keys that the cache held. The hit rate and the servers' CPU
time are from before the fault. A server's LRU clock ticks once a second, so requests to servers are paced.
"""

import argparse
import contextlib
import itertools
import logging
import os
import random
import statistics
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from distributed_consistent_cache import Cache, NoLiveNodeError
from distributed_consistent_cache._base.text import table
from distributed_consistent_cache._cli import loopback
from distributed_consistent_cache._local import HOW_TO_INSTALL, program
from replication_chart import Line, draw
from traces import read_trace

NODES: Final = 3
# Random, so that compression does not help. With its header it takes one 4 KiB allocation.
VALUE: Final = os.urandom(3900)
ENTRY_BYTES: Final = 4200
# What a server needs without entries.
SERVER_BYTES: Final = 1_500_000
KEYS_PER_FITTING_KEY: Final = 4

# Requests between two sleeps.
BATCH: Final = 20
# The end of a trace is replayed after the failure, for the chart.
REQUESTS_AFTER: Final = 5000
REQUESTS_PER_POINT: Final = 250

ZIPF_KEYS: Final = 30_000


@dataclass(frozen=True)
class Trial:
    """One replay, and the fault that follows it."""

    keys: list[str]
    deployment: str
    replicas: int
    is_rolling: bool
    rate: float
    has_near_cache: bool

    @property
    def node_bytes(self) -> int:
        """The memory for each node's entries."""
        entries = len(set(self.keys[:-REQUESTS_AFTER])) // KEYS_PER_FITTING_KEY
        return max(2 * entries * ENTRY_BYTES // NODES, 1 << 20)


@dataclass(frozen=True)
class Result:
    """What one trial measured."""

    hits_before: list[bool]
    hits_after: list[bool]
    cpu_seconds: float
    loss: float


class InProcess:
    """Nodes in this process."""

    def __init__(self, trial: Trial, stack: contextlib.ExitStack) -> None:
        self.cache = stack.enter_context(Cache(nodes=NODES, replicas=trial.replicas, node_capacity=trial.node_bytes))
        self.rate = float("inf")

    def fail(self, node: int) -> None:
        """Fail a node, which loses its entries."""
        self.cache.fail_node(node)

    def recover(self, node: int) -> None:
        """Bring a node back, and wait for its repair."""
        self.cache.recover_node(node)
        self.cache.sync()

    def cpu_seconds(self) -> float:
        """Return 0, because there are no servers."""
        return 0.0


class Fleet:
    """Server processes."""

    def __init__(self, trial: Trial, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dcc-")))
        self._maxmemory = SERVER_BYTES + trial.node_bytes
        self._servers = [self._start(node) for node in range(NODES)]

        urls = [f"unix://{server.folder / 'socket'}" for server in self._servers]
        near_cache = "32MB" if trial.has_near_cache else None
        self.cache = stack.enter_context(Cache.connect(urls, replicas=trial.replicas, near=near_cache, timeout=20))
        self.cache.sync()
        self.rate = trial.rate

    def fail(self, node: int) -> None:
        """Kill a server, and wait until the client has noticed."""
        self._servers[node].process.kill()
        self._servers[node].process.wait()
        self._wait_for_live_servers(NODES - 1)

    def recover(self, node: int) -> None:
        """Start a server again, empty, and wait for its resync."""
        self._servers[node].folder.rename(self._folder / f"killed-{node}")
        self._servers[node] = self._start(node)
        self._wait_for_live_servers(NODES)

    def cpu_seconds(self) -> float:
        """Return the CPU time that the servers have used."""
        return sum(float(server.info(f"used_cpu_{mode}")) for server in self._servers for mode in ("sys", "user"))

    def _start(self, node: int) -> loopback.Server:
        server = loopback.server(str(program()), self._folder / str(node), "--maxmemory", str(self._maxmemory))
        return self._stack.enter_context(server)

    def _wait_for_live_servers(self, count: int) -> None:
        if not loopback.eventually(lambda: sum(server.state == "live" for server in self.cache.servers()) == count):
            raise TimeoutError(f"expected {count} live servers, and found {self.cache.servers()}")


def replay(cache: Cache, keys: list[str], rate: float) -> Iterator[bool]:
    """Request the keys at `rate` a second, and yield whether each was a hit."""
    started = time.monotonic()

    for number, key in enumerate(keys):
        if number % BATCH == 0:
            time.sleep(max(0.0, started + number / rate - time.monotonic()))

        is_hit = cache.get(key)[0] is not None
        if not is_hit:
            # The trace goes on while a key has no live replica.
            with contextlib.suppress(NoLiveNodeError):
                cache.put(key, VALUE)
        yield is_hit


def run(trial: Trial) -> Result:
    """Fill a cache, inject the fault, and count the loss."""
    # The fault causes warnings, and an error for the writes that a dead server never takes.
    logging.disable()
    keys = trial.keys[:-REQUESTS_AFTER]

    with contextlib.ExitStack() as stack:
        nodes = Fleet(trial, stack) if trial.deployment == "fleet" else InProcess(trial, stack)
        cache = nodes.cache

        cpu_before = nodes.cpu_seconds()
        hits_before = list(replay(cache, keys, nodes.rate))
        cpu_seconds = nodes.cpu_seconds() - cpu_before

        held = set(cache)
        recent = [key for key in dict.fromkeys(reversed(keys)) if key in held][: len(held) // 3]

        if trial.is_rolling:
            for node in range(NODES):
                nodes.fail(node)
                nodes.recover(node)
        else:
            nodes.fail(0)

        # A quorum bypasses the near cache. Reading the oldest key first keeps the LRU order.
        lost = sum(cache.get(key, read_quorum="one")[0] is None for key in reversed(recent))
        hits_after = [] if trial.is_rolling else list(replay(cache, trial.keys[-REQUESTS_AFTER:], nodes.rate))

    return Result(hits_before, hits_after, cpu_seconds, lost / max(len(recent), 1))


def zipf_trace(requests: int) -> list[int]:
    """Return the same Zipf-distributed keys on every call."""
    weights = [1 / rank for rank in range(1, ZIPF_KEYS + 1)]
    return random.Random(1).choices(range(ZIPF_KEYS), weights, k=requests)


def chart_line(trial: Trial, result: Result) -> Line:
    """Return the hit rate around a failure."""
    hits = result.hits_before[-REQUESTS_AFTER:] + result.hits_after
    starts = range(0, len(hits), REQUESTS_PER_POINT)
    rates = [statistics.fmean(hits[start : start + REQUESTS_PER_POINT]) for start in starts]
    return Line(trial.deployment, trial.replicas, rates)


def table_row(trial: Trial, failure: Result, restart: Result) -> list[str]:
    """Return the figures of one deployment."""
    hit_rate = statistics.fmean(failure.hits_before + restart.hits_before)
    cpu_seconds = (failure.cpu_seconds + restart.cpu_seconds) / 2
    cpu = f"{cpu_seconds:.2f} s" if cpu_seconds else "-"
    return [trial.deployment, str(trial.replicas), f"{hit_rate:.1%}", cpu, f"{failure.loss:.1%}", f"{restart.loss:.1%}"]


def argument_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("traces", nargs="*", type=Path, metavar="TRACE_FILE")
    parser.add_argument("--requests", type=int, default=55_000, help="of each trace, at most (default: 55000)")
    parser.add_argument("--rate", type=float, default=1500, help="requests a second to a fleet (default: 1500)")
    parser.add_argument("--only", choices=["in-process", "fleet"], help="measure one deployment")
    parser.add_argument("--replicas", type=int, choices=[1, 2, 3], help="measure one number (default: 2 and 1)")
    parser.add_argument("--no-near-cache", action="store_true", help="read a fleet without a near cache")
    parser.add_argument("--jobs", type=int, default=4, help="replays at the same time (default: 4)")
    parser.add_argument("--chart", type=Path, metavar="SVG_FILE", help="draw the first trace's hit rate")
    return parser


def main() -> None:
    """Run the trials of each trace, and print a table."""
    parser = argument_parser()
    options = parser.parse_args()
    if not options.rate > 0 or options.jobs < 1 or options.requests < 1:
        parser.error("--rate, --jobs and --requests must be above 0")
    if options.only != "in-process" and not program():
        parser.error(HOW_TO_INSTALL)

    traces = {} if options.traces else {"Zipf": zipf_trace(options.requests)}
    for path in options.traces:
        try:
            traces[path.name] = read_trace(path, options.requests)
        except (OSError, EOFError, ValueError) as error:
            parser.error(f"cannot read {path} as a gzip file with one integer a line: {error}")
    if min(map(len, traces.values())) < 2 * REQUESTS_AFTER:
        parser.error(f"a trace needs at least {2 * REQUESTS_AFTER} requests")

    deployments = [options.only] if options.only else ["in-process", "fleet"]
    replica_counts = [options.replicas] if options.replicas else [2, 1]
    rows: list[list[str]] = []

    for name, numbers in traces.items():
        keys = [f"key:{number}" for number in numbers]
        variants = itertools.product(deployments, replica_counts, [False, True])
        trials = [
            Trial(keys, deployment, replicas, is_rolling, options.rate, not options.no_near_cache)
            for deployment, replicas, is_rolling in variants
        ]
        with ProcessPoolExecutor(options.jobs) as pool:
            results = list(pool.map(run, trials))

        if options.chart and not rows:
            lines = list(map(chart_line, trials[::2], results[::2]))
            options.chart.write_text(draw(lines, REQUESTS_AFTER), encoding="utf-8")
        rows += ([name, *row] for row in map(table_row, trials[::2], results[::2], results[1::2]))

    columns = ["trace", "deployment", "replicas", "hit rate", "server CPU", "lost: failure", "lost: rolling restart"]
    print(table(columns, rows))


if __name__ == "__main__":
    main()
