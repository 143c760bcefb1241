"""Compares the production fleet with Sentinel and a Cluster, while the zone that decides dies, stalls or is cut off.

A process in each zone increments three counters. An update is wrong if it was acknowledged with a number that another
one got too. Errors and pauses are those of the two other zones.
"""

import argparse
import contextlib
import functools
import itertools
import logging
import multiprocessing
import os
import signal
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from typing import Any, Final, NamedTuple

import redis
from redis.backoff import NoBackoff
from redis.cluster import ClusterNode
from redis.retry import Retry

from distributed_consistent_cache import Cache, CacheError, _core
from zoned_network import HOST, ZONES, Network

DETECTION_SECONDS: Final = 1
BEFORE_SECONDS: Final = 4
FAULT_SECONDS: Final = 7
AFTER_SECONDS: Final = 8
CALL_PAUSE_SECONDS: Final = 0.1
FAULTS: Final = ("dead zone", "stall", "partition")
# One on each primary of the Cluster.
COUNTERS: Final = ("b", "c", "a")
SLOTS: Final = 16384

DATA_NODE: Final = ('save ""', "repl-diskless-sync-delay 0")
# A repeated INCR could count twice.
REDIS_PY: Final[dict[str, Any]] = {
    "socket_timeout": DETECTION_SECONDS,
    "socket_connect_timeout": DETECTION_SECONDS,
    "retry": Retry(NoBackoff(), 0),
}
ERRORS: Final = (CacheError, redis.RedisError, redis.exceptions.RedisClusterException)

Connect = Callable[[], Cache | redis.Redis | redis.RedisCluster]


def wait_until(condition: Callable[[], object]) -> None:
    """Wait for a step of a set-up."""
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "the servers have not formed"
        time.sleep(0.1)


def start_fleet(network: Network) -> Connect:
    """Start one server in each zone."""
    ports = [network.port(zone) for zone in ZONES]
    for port in ports:
        network.start(port, *DATA_NODE)

    urls = ",".join(f"valkey://{HOST}:{port.public}?zone={port.zone}" for port in ports)
    connect = functools.partial(Cache.from_url, urls, decode="plain")
    with connect(timeout=10) as cache:
        wait_until(lambda: all(server.state == "live" for server in cache.servers()))
        assert all(_core._ServerOps.step_back(cache, server.id) for server in cache.servers() if server.zone != "0")
    # Its default timeout is the detection time.
    return connect


def start_sentinel(network: Network) -> Connect:
    """Start a server and a Sentinel in each zone. A primary that has lost its replicas refuses writes."""
    ports = [network.port(zone) for zone in ZONES]
    primary = f"{HOST} {ports[0].public}"
    for port in ports:
        role = f"replicaof {primary}" if port.zone else ""
        network.start(
            port,
            *DATA_NODE,
            role,
            f"replica-announce-port {port.public}",
            "min-replicas-to-write 1",
            f"min-replicas-max-lag {DETECTION_SECONDS}",
        )
    wait_until(lambda: redis.Redis(HOST, ports[0].own).info().get("min_slaves_good_slaves") == 2)

    sentinels = [network.port(zone) for zone in ZONES]
    for port in sentinels:
        network.start(
            port,
            f"sentinel announce-port {port.public}",
            f"sentinel monitor shop {primary} 2",
            f"sentinel down-after-milliseconds shop {DETECTION_SECONDS * 1000}",
            f"sentinel failover-timeout shop {DETECTION_SECONDS * 3000}",
            is_sentinel=True,
        )
    wait_until(lambda: all(redis.Redis(HOST, port.own).info()["master0"]["sentinels"] == 3 for port in sentinels))
    return functools.partial(connect_to_sentinel, [port.public for port in sentinels])


def connect_to_sentinel(ports: list[int]) -> Any:
    """Ask the failing zone's Sentinel last."""
    addresses = [(HOST, port) for port in reversed(ports)]
    sentinel_class: Any = redis.Sentinel
    return sentinel_class(addresses, sentinel_kwargs=REDIS_PY, **REDIS_PY).master_for("shop")


def start_cluster(network: Network) -> Connect:
    """Start a primary in each zone, and its replica in the next."""
    ports = [network.port(zone) for zone in (0, 1, 2, 1, 2, 0)]
    nodes: list[Any] = []
    for port in ports:
        bus = network.port(port.zone)
        network.start(
            port,
            *DATA_NODE,
            "cluster-enabled yes",
            "cluster-require-full-coverage no",
            f"cluster-node-timeout {DETECTION_SECONDS * 1000}",
            f"cluster-port {bus.own}",
            f"cluster-announce-ip {HOST}",
            f"cluster-announce-port {port.public}",
            f"cluster-announce-bus-port {bus.public}",
        )
        for node in nodes:
            node.execute_command("CLUSTER", "MEET", HOST, port.public, bus.public)
        nodes.append(redis.Redis(HOST, port.own))

    for zone in ZONES:
        nodes[zone].execute_command("CLUSTER", "ADDSLOTSRANGE", zone * SLOTS // 3, (zone + 1) * SLOTS // 3 - 1)
    wait_until(lambda: all(len(node.execute_command("CLUSTER", "SLOTS")) == 3 for node in nodes))
    for zone in ZONES:
        nodes[3 + zone].execute_command("CLUSTER", "REPLICATE", nodes[zone].execute_command("CLUSTER", "MYID"))
    wait_until(lambda: all(node.info().get("master_link_status") == "up" for node in nodes[3:]))
    return functools.partial(connect_to_cluster, [port.public for port in ports])


def connect_to_cluster(ports: list[int]) -> redis.RedisCluster:
    """Connect with every node as a seed."""
    seeds = [ClusterNode(HOST, port) for port in ports]  # type: ignore[no-untyped-call]
    return redis.RedisCluster(startup_nodes=seeds, require_full_coverage=False, **REDIS_PY)


SYSTEMS: Final[dict[str, Callable[[Network], Connect]]] = {
    "fleet, 1 s": start_fleet,
    "Sentinel, 1 s": start_sentinel,
    "Cluster, 1 s": start_cluster,
}


class Calls(NamedTuple):
    """What one thread has seen."""

    sums: list[tuple[str, int]]
    raised: int
    pause_seconds: float


def work(connect: Connect, until: float) -> list[Calls]:
    """Increment each counter from a thread of its own."""
    logging.disable()

    def count(counter: str) -> Calls:
        sums = []
        raised = 0
        times = [time.monotonic()]
        while time.monotonic() < until:
            try:
                sums.append((counter, client.incr(counter)))
                times.append(time.monotonic())
            except ERRORS:
                raised += 1
            time.sleep(CALL_PAUSE_SECONDS)
        longest = max(later - earlier for earlier, later in itertools.pairwise([*times, until]))
        return Calls(sums, raised, longest - CALL_PAUSE_SECONDS)

    with contextlib.closing(connect()) as client, ThreadPoolExecutor(len(COUNTERS)) as threads:
        return list(threads.map(count, COUNTERS))


def inject(network: Network, fault: str) -> None:
    """Cause a fault. A dead zone stays silent."""

    def send(number: int) -> None:
        for process in network.failing_servers:
            os.kill(process, number)

    network.is_cut = fault != "stall"
    if fault == "dead zone":
        send(signal.SIGKILL)
        return

    if fault == "stall":
        send(signal.SIGSTOP)
    time.sleep(FAULT_SECONDS)
    send(signal.SIGCONT)
    network.is_cut = False


def trial(start: Callable[[Network], Connect], fault: str) -> tuple[int, int, float]:
    """Return the wrong updates, the calls that raised and the longest pause, on new servers."""
    with Network() as network:
        connect = start(network)
        workers = [network.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))) for _ in ZONES]
        processes = [worker.submit(os.getpid).result() for worker in workers]
        network.failing_clients.append(processes[0])

        until = time.monotonic() + BEFORE_SECONDS + FAULT_SECONDS + AFTER_SECONDS
        running = [worker.submit(work, connect, until) for worker in workers]
        time.sleep(BEFORE_SECONDS)
        inject(network, fault)
        failing, second, third = (future.result() for future in running)
        network.is_cut = False

    others = second + third
    sums = [number for calls in failing + others for number in calls.sums]
    return (
        len(sums) - len(set(sums)),
        sum(calls.raised for calls in others),
        max(calls.pause_seconds for calls in others),
    )


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=3, help="for each row; one takes about 20 seconds")
    trials = parser.parse_args().trials
    logging.disable(logging.WARNING)

    print(
        "| fault | system, detection time | wrong updates | calls that raised | longest pause |\n|---|---|--:|--:|--:|"
    )
    for fault, (name, start) in itertools.product(FAULTS, SYSTEMS.items()):
        wrong, raised, pauses = zip(*(trial(start, fault) for _ in range(trials)), strict=True)
        print(f"| {fault} | {name} | {sum(wrong)} | {sum(raised)} | {max(pauses):.1f} s |", flush=True)


if __name__ == "__main__":
    main()
