"""A network with a given round-trip time: a delaying proxy in its own process, calibrated with `PING`."""

import contextlib
import socket
import statistics
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from distributed_consistent_cache._cli import loopback

from .proxy import SOCKET_TIMEOUT_SECONDS, Proxy
from .workers import started

CALIBRATION_STEPS: Final = 3
CALIBRATION_PINGS: Final = 100


@dataclass(frozen=True)
class Network:
    """The URL of each server behind the proxy. All have the same delay."""

    urls: list[str]
    probe: socket.socket

    def round_trip_seconds(self, pings: int) -> float:
        """Return the median time of a `PING` on a bare socket."""
        samples = []
        for _ in range(pings):
            began = time.perf_counter()
            self.probe.sendall(b"PING\r\n")
            assert self.probe.recv(64) == b"+PONG\r\n"
            samples.append(time.perf_counter() - began)
        return statistics.median(samples)


class _ProxyWorker:
    def __init__(self, server_ports: list[int], _number: int) -> None:
        self.proxy = Proxy(server_ports, 0)

    def ports(self) -> list[int]:
        return self.proxy.ports

    def add_delay(self, seconds: float) -> None:
        self.proxy.delay_seconds = max(0, self.proxy.delay_seconds + seconds)


@contextlib.contextmanager
def network_to(servers: Sequence[loopback.Server], round_trip_seconds: float) -> Iterator[Network]:
    """Put the servers at this distance, which includes the proxy's own work and the lateness of its timers."""
    with started(partial(_ProxyWorker, [server.port for server in servers]), 1) as proxy:
        [ports] = proxy.ask("ports")
        with socket.create_connection((loopback.HOST, ports[0]), SOCKET_TIMEOUT_SECONDS) as probe:
            network = Network([f"redis://{loopback.HOST}:{port}" for port in ports], probe)
            for _ in range(CALIBRATION_STEPS):
                proxy.ask("add_delay", round_trip_seconds - network.round_trip_seconds(CALIBRATION_PINGS))
            yield network
