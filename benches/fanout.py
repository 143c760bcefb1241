"""Measures what invalidations cost a server as the number of listening clients grows, and projects its limits.

    python benches/fanout.py

One writer without a near cache puts keys, while real clients listen from a second process. They have
`near_adaptive=False`, because they would otherwise stop listening. The server's own counters give the bytes and the CPU
time. What the clients cause while idle is measured first, and subtracted from the writes.
All connections use loopback TCP, where the sender also pays for the receiver's side of the network stack.
"""

import contextlib
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

from comparison.setup import cpu_seconds
from distributed_consistent_cache import Cache
from distributed_consistent_cache._base.text import table
from distributed_consistent_cache._cli import loopback
from distributed_consistent_cache._local import program

SIGNING_KEY: Final = os.urandom(32)
VALUE: Final = {"a": 1, "b": "two", "c": 3.0, "d": None, "e": [1, 2]}
# 20 bytes each, and 24 with the default prefix.
BATCH: Final = {f"user:{number:07}:profile": VALUE for number in range(100)}
MANY_CLIENTS: Final = 100
PROJECTED_CLIENTS: Final = (1_000, 10_000)
# A client opens its background connections in its first seconds.
SETTLE_SECONDS: Final = 2.5
IDLE_SECONDS: Final = 4.0
# Long enough to include the average number of heartbeats.
WRITE_SECONDS: Final = 2.0


@dataclass(frozen=True)
class Load:
    """What the servers spent on one key, or in one second."""

    sent_bytes: float
    cpu_us: float


@dataclass(frozen=True)
class Measurement:
    """The cost of some number of clients. Writes are summed over the servers, and the rest is for one server."""

    connections: float
    idle: Load
    single: Load
    batched: Load
    read: Load


def connect(url: str, **options: Any) -> Cache[Any]:
    """Connect with timeouts that a busy machine does not reach."""
    return Cache.connect(url, **{"signing_key": SIGNING_KEY, "timeout": 20, "connect_timeout": 60, **options})


def listen(url: str, count: int, options: dict[str, Any], parent: Connection) -> None:
    """Keep clients connected until the parent's end of the pipe closes. This is the second process."""
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            stack.enter_context(connect(url, **options)).get("any key")
        parent.send("connected")
        parent.poll(None)


@contextlib.contextmanager
def listening(url: str, count: int, options: dict[str, Any]) -> Iterator[None]:
    """Run this many clients during the block."""
    ours, theirs = multiprocessing.Pipe()
    arguments = (url, count, {"signing_key": SIGNING_KEY, "near_adaptive": False, **options}, theirs)
    process = multiprocessing.get_context("spawn").Process(target=listen, args=arguments, daemon=True)
    process.start()
    theirs.close()
    try:
        with ours:
            ours.recv()
            time.sleep(SETTLE_SECONDS)
            yield
    finally:
        process.kill()
        process.join()


def spent(servers: Sequence[loopback.Server], work: Callable[[], object]) -> tuple[Load, float]:
    """Return what the servers spent while `work` ran, and its seconds. Replies to INFO are not counted."""
    for server in servers:
        server.command("CONFIG RESETSTAT")
    cpu_replies = sum(len(server.command("INFO cpu")) for server in servers)
    before, began = sum(map(cpu_seconds, servers)), time.perf_counter()
    work()
    cpu, seconds = sum(map(cpu_seconds, servers)) - before, time.perf_counter() - began
    sent = sum(int(server.info("total_net_output_bytes")) for server in servers)
    return Load(sent - 3 * cpu_replies, cpu * 1e6), seconds


def measure(servers: Sequence[loopback.Server], clients: int, **options: Any) -> Measurement:
    """Measure with this many clients, which have these options."""

    def count_connections() -> float:
        return statistics.mean(int(server.info("connected_clients")) for server in servers)

    def per_key(run_batch: Callable[[], object]) -> Load:
        keys = 0

        def work() -> None:
            nonlocal keys
            deadline = time.monotonic() + WRITE_SECONDS
            while time.monotonic() < deadline:
                run_batch()
                keys += len(BATCH)

        load, seconds = spent(servers, work)
        return Load((load.sent_bytes - idle.sent_bytes * seconds) / keys, (load.cpu_us - idle.cpu_us * seconds) / keys)

    with connect(servers[0].url, near=None) as writer:
        writer.put_many(BATCH)
        with listening(servers[0].url, clients, options):
            load, seconds = spent(servers, lambda: time.sleep(IDLE_SECONDS))
            idle = Load(load.sent_bytes / seconds, load.cpu_us / seconds)
            return Measurement(
                count_connections(),
                Load(idle.sent_bytes / len(servers), idle.cpu_us / len(servers)),
                per_key(lambda: [writer.put(key, VALUE) for key in BATCH]),
                per_key(lambda: writer.put_many(BATCH)),
                per_key(lambda: [writer.get(key) for key in BATCH]),
            )


def measure_all(found: str, folder: Path) -> dict[str, Measurement]:
    """Return a measurement for each row of the table."""
    rows = {}
    with loopback.server(found, folder / "single") as server:
        for clients in (0, 1, 10, MANY_CLIENTS):
            rows[f"{clients}"] = measure([server], clients)
        rows[f"{MANY_CLIENTS}, near=None"] = measure([server], MANY_CLIENTS, near=None)
        rows[f"{MANY_CLIENTS}, another prefix"] = measure([server], MANY_CLIENTS, prefix="other:")
        server.command("ACL SETUSER default -client|tracking")
        rows[f"{MANY_CLIENTS}, tracking denied"] = measure([server], MANY_CLIENTS)
    with loopback.cluster(found, folder / "cluster") as cluster:
        rows[f"{MANY_CLIENTS}, {loopback.SHARDS} shards"] = measure(cluster.primaries, MANY_CLIENTS)
    return rows


def projection(alone: Measurement, many: Measurement) -> str:
    """Return the cost of one client, and the rates of writes at which a server's main thread is fully busy."""

    def per_client(base: float, total: float) -> float:
        return (total - base) / MANY_CLIENTS

    idle_us = per_client(alone.idle.cpu_us, many.idle.cpu_us)
    connections = per_client(alone.connections, many.connections)
    lines = [f"An idle client costs each server {idle_us:.0f} us a second and {connections:.1f} connections."]
    rows = [["CPU while idle", *(f"{clients * idle_us / 1e6:.0%}" for clients in PROJECTED_CLIENTS)]]
    for name, base, total in (("single", alone.single, many.single), ("batched", alone.batched, many.batched)):
        push_us, push_bytes = per_client(base.cpu_us, total.cpu_us), per_client(base.sent_bytes, total.sent_bytes)
        lines.append(
            f"A {name} write costs {base.cpu_us:.0f} us, plus {push_us:.2f} us and {push_bytes:.0f} bytes per client."
        )
        rates = [max(0.0, 1e6 - clients * idle_us) / (base.cpu_us + clients * push_us) for clients in PROJECTED_CLIENTS]
        rows.append([f"{name} writes a second", *(f"{rate:,.0f}" for rate in rates)])
    headers = ["projected limit of a server or shard", *(f"{clients:,} clients" for clients in PROJECTED_CLIENTS)]
    return "\n".join([*lines, "", table(headers, rows)])


def main() -> int:
    """Measure and print."""
    found = program()
    if found is None:
        print("No valkey-server or redis-server is on the PATH, so fan-out was not measured.", file=sys.stderr)
        return 0
    with tempfile.TemporaryDirectory(prefix="dccache-bench-") as folder:
        measured = measure_all(found, Path(folder))
    headers = ["clients", "put: bytes", "CPU us", "put_many, per key: bytes", "CPU us", "idle: CPU us/s", "connections"]
    rows = []
    for name, one in measured.items():
        writes = (one.single.sent_bytes, one.single.cpu_us, one.batched.sent_bytes, one.batched.cpu_us)
        rows.append([name, *(f"{figure:,.0f}" for figure in (*writes, one.idle.cpu_us, one.connections))])
    print(f"{table(headers, rows)}\n\n{projection(measured['0'], measured[f'{MANY_CLIENTS}'])}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
