"""How the maintenance and monitoring calls grow with the number of keys, in the process and on a fleet.

python benches/size.py [--keys SMALL LARGE] [--stalls] [process] [fleet]

A figure is the CPU time of this process, its commands and the servers. Values have 100 bytes. With --stalls, a fleet of
the larger size is also resynced while another server stalls for 1.5 s every 10 s.
"""

import argparse
import contextlib
import logging
import os
import resource
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, TypeAlias

from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

from distributed_consistent_cache import Cache, CacheError, otel
from distributed_consistent_cache._base.text import table
from distributed_consistent_cache._cli import loopback
from distributed_consistent_cache._local import HOW_TO_INSTALL, program

Rows: TypeAlias = dict[str, float]

VALUE: Final = os.urandom(100)
BATCH_KEYS: Final = 10_000
# A sample is reused for a second, and for 19 times as long as it took.
SAMPLE_SECONDS: Final = 2.0
IDLE_SECONDS: Final = 10.0
STALL_SECONDS: Final = 1.5
STALL_EVERY_SECONDS: Final = 10.0
WAIT_SECONDS_MAX: Final = 900.0


class Meter:
    """Measures the CPU time of this process, of its children that have ended, and of some servers."""

    def __init__(self, servers: list[loopback.Server]) -> None:
        self.servers = servers
        self.rows: Rows = {}

    def measure(self, name: str, call: Callable[[], object]) -> None:
        before = self._seconds()
        call()
        self.rows[name] = self._seconds() - before

    def _seconds(self) -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        servers = sum(float(server.info(f"used_cpu_{kind}")) for server in self.servers for kind in ("user", "sys"))
        return time.process_time() + children.ru_utime + children.ru_stime + servers


def fill(cache: Cache[Any], keys: int) -> None:
    """Store so many keys."""
    for start in range(0, keys, BATCH_KEYS):
        cache.put_many({f"user:{number}": VALUE for number in range(start, min(keys, start + BATCH_KEYS))})


def wait_until(condition: Callable[[], bool]) -> None:
    """Poll seldom, because that counts as CPU time too."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("a server was not refilled")
        time.sleep(0.1)


def watch(meter: Meter, cache: Cache[Any]) -> None:
    """Measure the calls that watch a cache."""
    reader = InMemoryMetricReader()
    otel.instrument(cache, meter_provider=MeterProvider([reader], shutdown_on_exit=False))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    with cache.serve() as dashboard:
        calls: dict[str, Callable[[], object]] = {
            "stats().hits": lambda: cache.stats().hits,
            "OpenTelemetry export": reader.get_metrics_data,
            "metrics()": cache.metrics,
            "dashboard": lambda: opener.open(f"{dashboard.url}api/stats.json", timeout=60).read(),
        }
        for name, call in calls.items():
            time.sleep(SAMPLE_SECONDS)
            meter.measure(name, call)
    meter.measure("stats().keys", lambda: cache.stats().keys)


def in_process(keys: int) -> Rows:
    """Measure three nodes with two replicas: with room, and then full."""
    meter = Meter([])
    with Cache(3, 2, node_capacity="1GiB") as cache:
        fill(cache, keys)
        cache.fail_node(1)
        meter.measure("recover_node", lambda: cache.recover_node(1))
        meter.measure("add_node", cache.add_node)
        meter.measure("remove_node", lambda: cache.remove_node(0))

    with Cache(3, 2, node_capacity=keys * 120) as cache:
        fill(cache, keys * 5 // 4)
        watch(meter, cache)
        cache.fail_node(1)
        meter.measure("recover_node, full", lambda: cache.recover_node(1))
    return meter.rows


@contextlib.contextmanager
def started_fleet(keys: int) -> Iterator[tuple[list[loopback.Server], str]]:
    """Start four servers, and fill the fleet of the first three. Yields the servers and its URL."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        options = ("--repl-diskless-sync-delay", "0")
        starting = (loopback.server(str(program()), Path(folder, name), *options) for name in "abcd")
        servers = [stack.enter_context(server) for server in starting]
        url = ",".join(f"{server.url}?zone={zone}" for server, zone in zip(servers, "abc", strict=False))

        with Cache.from_url(url, unsigned=True, near=None, timeout=10) as cache:
            fill(cache, keys)
        yield servers, url


def is_refilled(cache: Cache[Any], server: loopback.Server, keys: int) -> bool:
    """Return whether a server has its keys again, and every server is live."""
    return int(server.command("DBSIZE")) >= keys and all(server.state == "live" for server in cache.servers())


def on_fleet(keys: int) -> Rows:
    """Measure three servers with three replicas."""
    with started_fleet(keys) as (servers, url):
        meter = Meter(servers)
        flushed, source, _, spare = servers

        def command(*words: str) -> None:
            arguments = [sys.executable, "-m", "distributed_consistent_cache", "fleet", *words, "--server", url]
            subprocess.run(arguments, check=True, capture_output=True)

        for words in ("status", "ready", "ready --all"):
            meter.measure(f"fleet {words}", lambda: command(*words.split()))  # noqa: B023 - called at once

        with Cache.from_url(url, unsigned=True, near=None, timeout=10) as cache:
            meter.measure(f"idle repairer, {IDLE_SECONDS:g} s", lambda: time.sleep(IDLE_SECONDS))
            watch(meter, cache)

            flushed.command("FLUSHALL")
            began = time.monotonic()
            meter.measure("resync", lambda: wait_until(lambda: is_refilled(cache, flushed, keys)))
            meter.rows["resync, wall time"] = time.monotonic() - began

        replicate(meter, source, spare)
        return meter.rows


def replicate(meter: Meter, source: loopback.Server, replica: loopback.Server) -> None:
    """Measure the server's own full synchronization, with the child process that writes its snapshot."""

    def synchronize() -> None:
        replica.command(f"REPLICAOF {loopback.HOST} {source.port}")
        wait_until(lambda: replica.info("master_link_status") == "up" and source.info("rdb_bgsave_in_progress") == "0")

    began = time.monotonic()
    meter.measure("the server's own replication", synchronize)
    meter.rows["the server's own replication"] += sum(
        float(source.info(f"used_cpu_{kind}_children")) for kind in ("user", "sys")
    )
    meter.rows["the server's own replication, wall time"] = time.monotonic() - began


def with_stalls(keys: int) -> str:
    """Resync one server while the others stall in turn, and describe the result."""
    with started_fleet(keys) as (servers, url), Cache.from_url(url, unsigned=True) as cache:
        flushed = servers[0]
        flushed.command("FLUSHALL")
        began = time.monotonic()
        pauses: list[float] = []

        def counts() -> bool:
            with contextlib.suppress(CacheError):
                return cache.incr("visits") > 0
            return False

        def is_due() -> bool:
            counts()
            return time.monotonic() > began + STALL_EVERY_SECONDS * (len(pauses) + 1) or is_refilled(
                cache, flushed, keys
            )

        while True:
            wait_until(is_due)
            seconds = time.monotonic() - began
            if is_refilled(cache, flushed, keys) or seconds > WAIT_SECONDS_MAX:
                break

            stalled = servers[1 + len(pauses) % 2].process
            stalled.send_signal(signal.SIGSTOP)
            resume_at = time.monotonic() + STALL_SECONDS
            while time.monotonic() < resume_at:
                counts()
                time.sleep(0.05)
            stalled.send_signal(signal.SIGCONT)

            wait_until(counts)
            pauses.append(time.monotonic() - resume_at)

        outcome = "resynced" if is_refilled(cache, flushed, keys) else "NOT resynced"
        return (
            f"{keys:,} keys were {outcome} in {seconds:.0f} s and {len(pauses)} stalls. "
            f"Counters worked at most {max(pauses, default=0):.1f} s after each."
        )


def main() -> None:
    """Measure both sizes, and print a table for each place."""
    places = {"process": in_process, "fleet": on_fleet}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("places", nargs="*", metavar="|".join(places))
    parser.add_argument("--keys", nargs=2, type=int, default=[100_000, 1_000_000], metavar=("SMALL", "LARGE"))
    parser.add_argument("--stalls", action="store_true")
    arguments = parser.parse_args()
    if unknown := set(arguments.places) - places.keys():
        parser.error(f"unknown place: {unknown.pop()}")
    if program() is None:
        raise SystemExit(HOW_TO_INSTALL)

    logging.disable()
    for place in arguments.places or places:
        small, large = map(places[place], arguments.keys)
        rows = [
            [name, f"{small[name]:.3f}", f"{large[name]:.3f}", f"{large[name] / small[name]:.1f}"] for name in small
        ]
        print(
            table([f"{place}, CPU-seconds", *(f"{keys:,} keys" for keys in arguments.keys), "ratio"], rows), end="\n\n"
        )
    if arguments.stalls:
        print(with_stalls(arguments.keys[1]))


if __name__ == "__main__":
    main()
