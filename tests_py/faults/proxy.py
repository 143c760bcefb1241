"""A proxy between clients and one server, which a test can disturb. Clients that connect directly are not affected."""

import contextlib
import re
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Literal

HOST = "127.0.0.1"


class Proxy(contextlib.AbstractContextManager):
    """target: the server's loopback port or Unix socket. It listens at `path`, or else on the loopback port `port`.

    latency: the extra seconds that connecting and each reply take.
    """

    def __init__(self, target: int | str, path: str | None = None, *, latency: float = 0.0) -> None:
        self.target, self._path, self._latency = target, path, latency
        # This many of the next connections are closed after the client's first bytes.
        self.to_close = 0
        self.heal()
        self._open: set[socket.socket] = set()
        self._dropped: set[socket.socket] = set()
        self._listener = socket.create_server(path or (HOST, 0), family=socket.AF_UNIX if path else socket.AF_INET)
        self.port = None if path else self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def __exit__(self, *exception: object) -> None:
        _shut_down(self._listener)
        self._listener.close()
        self.cut()
        if self._path:
            Path(self._path).unlink(missing_ok=True)

    def heal(self) -> None:
        self._is_cut = False
        # Data in this direction waits.
        self.stalled: Literal["requests", "replies"] | None = None
        # Data is forwarded in pieces of at most this size, each after a pause.
        self.piece_bytes, self.pause_seconds = 1 << 20, 0.0

    def cut(self) -> None:
        """Closes all connections, and new ones too until `heal`."""
        self._is_cut = True
        for end in self._open.copy():
            _shut_down(end)

    def drop_silently(self) -> None:
        """The open connections carry nothing more, and neither end is told: what a NAT does after an idle timeout."""
        self._dropped = self._open.copy()

    def forward(self, piece: bytes) -> bytes:
        """Returns what the server gets for a piece of the requests."""
        return piece

    def rewrite(self, piece: bytes) -> bytes:
        """Returns what the client gets for a piece of the replies."""
        return piece

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        target = self.target
        is_unix = isinstance(target, str)
        with (
            client,
            socket.socket(socket.AF_UNIX if is_unix else socket.AF_INET) as server,
            contextlib.suppress(OSError),
        ):
            if self.to_close:
                self.to_close -= 1
                client.recv(self.piece_bytes)
                return
            time.sleep(self._latency)
            server.connect(target if is_unix else (HOST, target))
            for end in (client, server):
                if end.family == socket.AF_INET:
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._open |= {client, server}
            if not self._is_cut:
                arguments = (server, client, "replies", self._latency)
                replies = threading.Thread(target=self._copy, args=arguments, daemon=True)
                replies.start()
                self._copy(client, server, "requests", 0.0)
                replies.join()
            self._open -= {client, server}

    def _copy(self, source: socket.socket, sink: socket.socket, direction: str, latency: float) -> None:
        # Delayed pieces wait in another thread, so that their delays overlap.
        with ThreadPoolExecutor(1) as in_transit, contextlib.suppress(OSError):
            while piece := source.recv(self.piece_bytes):
                time.sleep(self.pause_seconds)
                while self.stalled == direction and not self._is_cut:
                    time.sleep(0.005)
                piece = self.forward(piece) if direction == "requests" else self.rewrite(piece)
                if sink in self._dropped:
                    continue
                if latency:
                    in_transit.submit(_send_at, time.monotonic() + latency, sink, piece)
                else:
                    sink.sendall(piece)
        # Data that is on its way in the other direction still arrives.
        if sink not in self._dropped:
            _shut_down(sink, socket.SHUT_WR)


def calls_script(piece: bytes, name: bytes) -> bool:
    """Whether a script call in a piece of the requests contains `name`. A read can share its piece with a heartbeat."""
    commands = re.split(rb"\*\d+\r\n\$\d+\r\n", piece)
    return any(command.startswith(b"EVAL") and name in command for command in commands)


def _send_at(due: float, sink: socket.socket, piece: bytes) -> None:
    time.sleep(max(0, due - time.monotonic()))
    sink.sendall(piece)


def _shut_down(end: socket.socket, how: int = socket.SHUT_RDWR) -> None:
    with contextlib.suppress(OSError):
        end.shutdown(how)
