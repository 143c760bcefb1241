"""A proxy for several servers that counts the round trips of a call, without a clock. It needs /proc.

While it counts, it works in steps: it waits until the calling thread sleeps, forwards all requests, and delivers all
their replies together. Requests that do not depend on each other share a step, and others cannot.

Invariant: the count is never too low. A background request can rarely add a step, so callers try again.
"""

import contextlib
import re
import select
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from support.servers import encode

HOST = "127.0.0.1"
CHUNK_BYTES = 1 << 20
HANG_SECONDS = 60

# The reply to this command follows those to all earlier ones.
LAST_COMMAND = encode(("PING", "end of a step"))
LAST_REPLY = b"$13\r\nend of a step\r\n"


class Lockstep(contextlib.AbstractContextManager):
    """targets: each server's loopback port or Unix socket. A Cluster's clients are told the proxy's ports."""

    def __init__(self, targets: Sequence[int | str]) -> None:
        self._targets = {socket.create_server((HOST, 0)): target for target in targets}
        self._ports = {target: listener.getsockname()[1] for listener, target in self._targets.items()}
        self.urls = [f"redis://{HOST}:{port}" for port in self._ports.values()]
        # The round trips of the last `counting` block.
        self.count = 0

        self._servers: dict[socket.socket, socket.socket] = {}
        self._caller: int | None = None
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def __exit__(self, *exception: object) -> None:
        self._is_closed = True
        self._thread.join()
        for end in (*self._targets, *self._servers, *self._servers.values()):
            end.close()

    @contextlib.contextmanager
    def counting(self) -> Iterator[None]:
        """Counts the round trips for which this thread waits."""
        self.count = 0
        self._caller = threading.get_native_id()
        try:
            yield
        finally:
            self._caller = None

    def _run(self) -> None:
        while not self._is_closed:
            clients = {server: client for client, server in self._servers.items()}
            for source in _readable([*self._targets, *self._servers, *clients], 0.1):
                if source in self._targets:
                    self._accept(source)
                elif source in clients:
                    # An invalidation message.
                    self._deliver(clients[source], _receive(source))

            if _readable(list(self._servers), 0):
                self._step()

    def _accept(self, listener: socket.socket) -> None:
        client, _ = listener.accept()
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        target = self._targets[listener]
        server = socket.socket(socket.AF_UNIX if isinstance(target, str) else socket.AF_INET)
        server.settimeout(HANG_SECONDS)
        server.connect(target if isinstance(target, str) else (HOST, target))
        self._servers[client] = server

    def _step(self) -> None:
        while (caller := self._caller) is not None and not _is_asleep(caller):
            time.sleep(0.0005)

        # A step waits for the servers once. With a wait for each connection, it would take so long on a busy machine
        # that all heartbeats are due again in the next step.
        requests = {client: self._forward(client) for client in _readable(list(self._servers), 0)}
        replies = {client: self._replies_to(client, sent) if sent else b"" for client, sent in requests.items()}
        # The call may have begun during this step.
        self.count += self._caller is not None
        for client, data in replies.items():
            self._deliver(client, data)

    def _forward(self, client: socket.socket) -> bytes:
        """Forwards a client's requests and returns them. The result is empty if the client has left."""
        requests = b""
        while _readable([client], 0) or not _is_complete(requests):
            if not (chunk := _receive(client)):
                break
            requests += chunk
        if not requests or not _is_complete(requests):
            return b""

        self._servers[client].sendall(requests + LAST_COMMAND)
        return requests

    def _replies_to(self, client: socket.socket, requests: bytes) -> bytes:
        """Waits for the replies to forwarded requests. The result is empty if the server has closed the connection."""
        server = self._servers[client]
        replies = b""
        while LAST_REPLY not in replies:
            if not (chunk := _receive(server)):
                return b""
            replies += chunk

        for target, port in self._ports.items() if b"\nCLUSTER\r" in requests else ():
            replies = re.sub(rb"\b%b\b" % str(target).encode(), b"%d" % port, replies)
        return replies.replace(LAST_REPLY, b"")

    def _deliver(self, client: socket.socket, data: bytes) -> None:
        with contextlib.suppress(OSError):
            client.sendall(data)
        if not data:
            self._servers.pop(client).close()
            client.close()


def _readable(sockets: list[socket.socket], seconds: float) -> list[socket.socket]:
    poller = select.poll()
    for end in sockets:
        poller.register(end, select.POLLIN)
    ready = {number for number, _ in poller.poll(1000 * seconds)}
    return [end for end in sockets if end.fileno() in ready]


def _receive(source: socket.socket) -> bytes:
    try:
        return source.recv(CHUNK_BYTES)
    except ConnectionError:
        return b""


def _is_complete(requests: bytes) -> bool:
    """Whether these bytes end with a whole command."""
    position = 0
    arguments = 0
    while (end := requests.find(b"\r\n", position)) >= 0:
        number = int(requests[position + 1 : end])
        position = end + 2 + (number + 2 if arguments else 0)
        arguments = arguments - 1 if arguments else number
    return position == len(requests) and not arguments


def _is_asleep(thread: int) -> bool:
    return Path(f"/proc/self/task/{thread}/stat").read_bytes().rpartition(b") ")[2].startswith(b"S")
