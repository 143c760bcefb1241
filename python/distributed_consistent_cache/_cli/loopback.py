"""Temporary Valkey or Redis servers and Clusters on 127.0.0.1. Used by the demo and by the benchmarks.

Invariant: every process is killed at the end of its `with` block. Setup commands go through a Unix socket in the
caller's folder, so they cannot reach another program that took the same port.
"""

import contextlib
import itertools
import random
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

HOST: Final = "127.0.0.1"
SHARDS: Final = 3
SLOTS: Final = 16_384
# A Cluster node also listens this far above its port.
BUS_OFFSET: Final = 10_000
# Both ports stay below those that the system gives to outgoing connections.
PORTS: Final = range(12_000, 22_000)
# Another program can take a free port before the server binds it.
START_ATTEMPTS: Final = 3
# Only a broken setup should reach this limit, also on a busy machine.
WAIT_SECONDS_MAX: Final = 60.0


@dataclass(frozen=True)
class Server:
    """A running server."""

    process: subprocess.Popen[str]
    port: int
    folder: Path

    @property
    def url(self) -> str:
        """The URL for `Cache.connect`."""
        return f"redis://{HOST}:{self.port}"

    def command(self, line: str) -> str:
        """Run a command that returns a status, a number or a string. Raises OSError if it fails."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(WAIT_SECONDS_MAX)
            connection.connect(str(self.folder / "socket"))
            connection.sendall(f"{line}\r\n".encode())
            with connection.makefile("rb") as replies:
                reply = replies.readline().decode().rstrip()
                if reply.startswith("$"):
                    return replies.read(int(reply[1:])).decode()

        if not reply.startswith(("+", ":")):
            raise OSError(f"{line} failed on {self.url}: {reply or 'the connection was closed'}")
        return reply[1:]

    def info(self, field: str) -> str:
        """Return a field of INFO, or "" if there is no such field."""
        fields = dict(line.split(":", 1) for line in self.command("INFO").splitlines() if ":" in line)
        return fields.get(field, "")


@dataclass(frozen=True)
class Cluster:
    """A running Cluster. `replicas` is empty, or has the replica of each primary in the same order."""

    primaries: list[Server]
    replicas: list[Server]


@contextlib.contextmanager
def process(*command: str) -> Iterator[subprocess.Popen[str]]:
    """Run a process, and kill it at the end of the block. It does not receive the terminal's Ctrl-C."""
    child = subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,
    )
    with child:
        try:
            yield child
        finally:
            child.kill()


def eventually(condition: Callable[[], bool]) -> bool:
    """Wait until a condition holds. Returns False after `WAIT_SECONDS_MAX`."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True


@contextlib.contextmanager
def server(program: str, folder: Path, *options: str) -> Iterator[Server]:
    """Run a server on a free port, with its files in a new folder. Raises OSError if it does not start."""
    folder.mkdir(parents=True)
    log = folder / "log"
    log.touch()
    files = ["--dir", str(folder), "--unixsocket", str(folder / "socket"), "--logfile", str(log), "--save", ""]
    memory = ["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"]

    for _ in range(START_ATTEMPTS):
        port = _free_port()
        with process(program, "--bind", HOST, "--port", str(port), *files, *memory, *options) as child:
            candidate = Server(child, port, folder)
            if _has_started(candidate):
                yield candidate
                return

    last_line = log.read_text(errors="replace").strip().rpartition("\n")[2]
    raise OSError(f"{program} did not start: {last_line or 'it wrote no log'}")


@contextlib.contextmanager
def cluster(program: str, folder: Path, *options: str, with_replicas: bool = False) -> Iterator[Cluster]:
    """Run a Cluster of three shards, and wait until it serves all slots. Raises OSError if it does not form."""
    options = ("--cluster-enabled", "yes", "--repl-diskless-sync-delay", "0", *options)
    with contextlib.ExitStack() as stack:
        nodes = [
            stack.enter_context(server(program, folder / str(number), *options))
            for number in range(SHARDS * (2 if with_replicas else 1))
        ]
        primaries = nodes[:SHARDS]
        replicas = nodes[SHARDS:]

        for number, primary in enumerate(primaries):
            slots = range(number * SLOTS // SHARDS, (number + 1) * SLOTS // SHARDS)
            primary.command(f"CLUSTER ADDSLOTS {' '.join(map(str, slots))}")

        # Distinct epochs, and an introduction of every pair, save several rounds of gossip.
        for epoch, node in enumerate(nodes, 1):
            node.command(f"CLUSTER SET-CONFIG-EPOCH {epoch}")
        for node, other in itertools.combinations(nodes, 2):
            node.command(f"CLUSTER MEET {HOST} {other.port}")
        ids = [node.command("CLUSTER MYID") for node in nodes]
        _wait_for_all(nodes, lambda node: all(node_id in node.command("CLUSTER NODES") for node_id in ids))

        for replica, primary_id in zip(replicas, ids, strict=False):
            replica.command(f"CLUSTER REPLICATE {primary_id}")
        _wait_for_all(replicas, lambda node: node.info("master_link_status") == "up")
        _wait_for_all(nodes, lambda node: _is_ready(node, len(replicas)))

        yield Cluster(primaries, replicas)


def _is_ready(node: Server, replicas: int) -> bool:
    state = node.command("CLUSTER INFO").split()
    return (
        "cluster_state:ok" in state
        and f"cluster_slots_ok:{SLOTS}" in state
        and node.command("CLUSTER NODES").count("slave") == replicas
    )


def _wait_for_all(nodes: list[Server], condition: Callable[[Server], bool]) -> None:
    if not eventually(lambda: all(map(condition, nodes))):
        raise OSError(f"the Cluster did not form within {WAIT_SECONDS_MAX:g} seconds; its servers were stopped")


def _has_started(candidate: Server) -> bool:
    def responds() -> bool:
        try:
            return candidate.command("PING") == "PONG"
        except OSError:
            return False

    return eventually(lambda: candidate.process.poll() is not None or responds()) and responds()


def _free_port() -> int:
    """Return a port that is free, and whose Cluster bus port is free too."""
    for port in random.sample(PORTS, 100):
        with contextlib.suppress(OSError), socket.socket() as clients, socket.socket() as bus:
            clients.bind((HOST, port))
            bus.bind((HOST, port + BUS_OFFSET))
            return port
    raise OSError(f"no free port on {HOST} from {PORTS.start} to {PORTS.stop}")
