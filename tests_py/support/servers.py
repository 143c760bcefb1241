"""Real Valkey and Redis servers for tests, each in a folder of its own, on a Unix socket, killed at the end.

`DCC_SERVERS` names their programs, with colons between them; else the one that `Cache.local` would start is taken.
"""

import atexit
import contextlib
import functools
import os
import random
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from distributed_consistent_cache import _local


def program() -> str:
    """The path of the server program. If there is none, a fixture of `conftest.py` skips the calling test."""
    found = os.environ.get("DCC_SERVERS", "").split(os.pathsep)[0] or _local.program()
    if found is None:
        raise FileNotFoundError(_local.HOW_TO_INSTALL)
    return found


def free_port() -> int:
    """A loopback port that stays free until the caller's server has bound it.

    It is below the ephemeral range, so no other socket gets it from the system, and each pytest-xdist worker has ports
    of its own.
    """
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    for port in _ports(worker, workers):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    raise OSError("no port from 20000 to 32000 is free")


@functools.cache
def _ports(worker: int, workers: int) -> Iterator[int]:
    """Each port of a worker once. The order is random, because another test run may share the machine."""
    ports = range(20_000 + worker, 32_000, workers)
    return iter(random.SystemRandom().sample(ports, len(ports)))


@functools.cache
def _client_limit(executable: str) -> tuple[str, ...]:
    """The advised `maxmemory-clients`, which Redis 6 lacks. It is in bytes, because tests lower `maxmemory`."""
    version = subprocess.check_output([executable, "--version"])
    return () if b" v=6." in version else ("--maxmemory-clients", "600mb")


def listens(path: object) -> bool:
    """Whether a Unix socket accepts connections. Its file exists earlier, from `bind` on."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


@contextlib.contextmanager
def dial(url: str, seconds: float = 60.0) -> Iterator[socket.socket]:
    """A plain connection to a server's Unix socket, or to its port on loopback."""
    is_unix = url.startswith("unix://")
    address = url.removeprefix("unix://") if is_unix else ("127.0.0.1", int(url.rpartition(":")[2]))

    with socket.socket(socket.AF_UNIX if is_unix else socket.AF_INET) as connection:
        connection.settimeout(seconds)
        connection.connect(address)
        yield connection


class Server:
    """A server process that runs until `kill`, or until this process ends."""

    def __init__(self, *options: str, executable: str | None = None) -> None:
        """With these options, or as `docs/servers.md` advises."""
        self.executable = executable or program()
        self.folder = tempfile.TemporaryDirectory(prefix="dcc-", ignore_cleanup_errors=True)
        self.socket = f"{self.folder.name}/socket"
        self.options = options
        atexit.register(self.kill)
        self.start()

    @property
    def url(self) -> str:
        """The URL of its Unix socket."""
        return f"unix://{self.socket}"

    def start(self, *, saved: bool = False) -> None:
        """Starts it, empty or with what the command SAVE last wrote, and waits until it listens."""
        Path(self.socket).unlink(missing_ok=True)
        if not saved:
            Path(self.folder.name, "dump.rdb").unlink(missing_ok=True)
        own = ("--port", "0", "--unixsocket", self.socket, "--dir", self.folder.name, "--save", "", "--daemonize", "no")
        # Without `--bind`, a TCP port among the options would be open on every interface.
        loopback = ("--bind", "127.0.0.1")
        advised = ("--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru", *_client_limit(self.executable))
        command = [self.executable, *own, *loopback, *advised, *self.options]
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        began = time.monotonic()
        while not listens(self.socket):
            assert self.process.poll() is None, "the server ends at once"
            assert time.monotonic() - began < 30, "the server does not listen"
            time.sleep(0.005)

        # Valkey opens its TLS port after its Unix socket, but before its first reply.
        if "--tls-port" in self.options:
            with dial(f"unix://{self.socket}", 30) as line:
                line.sendall(encode(("PING",)))
                assert line.recv(1), "the server ends at once"

    def kill(self) -> None:
        """Kills it; its memory is lost."""
        self.process.kill()
        self.process.wait()

    def ask(self, *command: str | bytes | int, seconds: float = 10.0) -> Any:
        """What it answers to a command: bytes, a number, a list or None. An error is raised."""
        with dial(f"unix://{self.socket}", seconds) as line:
            line.sendall(encode(command))
            with line.makefile("rb") as answer:
                return read_reply(answer)

    def stop(self) -> None:
        """Pauses it with SIGSTOP, until `resume`."""
        self.process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resumes it after `stop`."""
        self.process.send_signal(signal.SIGCONT)


def encode(command: tuple[str | bytes | int, ...]) -> bytes:
    """A command in RESP."""
    words = [word if isinstance(word, bytes) else str(word).encode() for word in command]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


def read_reply(answer: BinaryIO) -> Any:
    """The next RESP2 reply. An error reply is raised."""
    line = answer.readline()
    if not line.endswith(b"\r\n"):
        raise ConnectionError("the server hung up")
    kind, text = line[:1], line[1:-2]
    match kind:
        case b"+":
            return text
        case b"-":
            raise RuntimeError(text.decode())
        case b":":
            return int(text)
        case b"$":
            return answer.read(int(text) + 2)[:-2] if int(text) >= 0 else None
        case _:
            return [read_reply(answer) for _ in range(int(text))]


@functools.cache
def three() -> tuple[Server, Server, Server]:
    """Three servers that all tests of this process share: a cache has a prefix of its own."""
    return Server(), Server(), Server()
