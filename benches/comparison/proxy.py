"""A TCP proxy that adds latency, to count round trips and to stand in for a network.

It delays requests only. A client cannot tell that from half of the delay in each direction. Each chunk has its own due
time, so a pipeline is delayed once however it is split. It waits with `select`, because the timeouts of `epoll` and of
asyncio are whole milliseconds.
"""

import collections
import contextlib
import select
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Final

from distributed_consistent_cache._cli import loopback

CHUNK_BYTES: Final = 1 << 16
SOCKET_TIMEOUT_SECONDS: Final = 60
STOP_CHECK_SECONDS: Final = 0.05


class Proxy:
    """Forwards each of its `ports` to one loopback port, in a thread. `delay_seconds` may be changed at any time."""

    def __init__(self, server_ports: Sequence[int], delay_seconds: float) -> None:
        self.delay_seconds = delay_seconds
        self._listeners = {socket.create_server((loopback.HOST, 0)): port for port in server_ports}
        self.ports: list[int] = [listener.getsockname()[1] for listener in self._listeners]

        self._sockets = contextlib.ExitStack()
        self._targets: dict[socket.socket, socket.socket] = {}
        self._clients: set[socket.socket] = set()
        self._delayed: collections.deque[tuple[float, socket.socket, bytes]] = collections.deque()

        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop, and close all connections."""
        self._stop.set()
        self._thread.join()
        self._sockets.close()
        for listener in self._listeners:
            listener.close()

    def _run(self) -> None:
        while not self._stop.is_set():
            timeout = max(0, self._delayed[0][0] - time.monotonic()) if self._delayed else STOP_CHECK_SECONDS
            readable, _, _ = select.select([*self._listeners, *self._targets], [], [], timeout)
            for source in readable:
                if source in self._listeners:
                    self._accept(source)
                else:
                    self._receive(source)

            while self._delayed and self._delayed[0][0] <= time.monotonic():
                _, target, chunk = self._delayed.popleft()
                _send(target, chunk)

    def _accept(self, listener: socket.socket) -> None:
        client, _ = listener.accept()
        try:
            server = socket.create_connection((loopback.HOST, self._listeners[listener]), SOCKET_TIMEOUT_SECONDS)
        except ConnectionError:
            client.close()
            return

        for end in (client, server):
            self._sockets.enter_context(end)
            end.settimeout(SOCKET_TIMEOUT_SECONDS)
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._targets |= {client: server, server: client}
        self._clients.add(client)

    def _receive(self, source: socket.socket) -> None:
        try:
            chunk = source.recv(CHUNK_BYTES)
        except ConnectionError:
            chunk = b""

        target = self._targets[source] if chunk else self._targets.pop(source)
        if source in self._clients:
            self._delayed.append((time.monotonic() + self.delay_seconds, target, chunk))
        else:
            _send(target, chunk)


def _send(target: socket.socket, chunk: bytes) -> None:
    """Send a chunk, or the end of the stream if it is empty. The other end may have closed already."""
    with contextlib.suppress(OSError):
        if chunk:
            target.sendall(chunk)
        else:
            target.shutdown(socket.SHUT_WR)


@contextlib.contextmanager
def delaying_proxy(port: int, delay_seconds: float) -> Iterator[int]:
    """Forward connections to a loopback port, and delay their requests. Yields the proxy's port."""
    with contextlib.closing(Proxy([port], delay_seconds)) as proxy:
        yield proxy.ports[0]
