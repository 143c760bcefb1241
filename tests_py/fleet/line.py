"""A line between one client and one server, which a test can disturb: other clients hear that server as before.

client  --requests-->  Line  -->  server
        <--answers---        <--
"""

import contextlib
import socket
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable

Way: TypeAlias = Literal["requests", "answers"]

PIECE: Final = 1 << 16


class Line:
    """It listens at a path and passes on what comes to a server's socket. Nothing is lost unless the line is cut."""

    def __init__(self, path: str, server: str) -> None:
        self.server = server
        # What goes this way waits until it is no longer in here.
        self.held: set[Way] = set()
        # Seconds before each piece, and how many bytes one has.
        self.pause, self.piece = 0.0, PIECE
        self.is_cut = False
        # What becomes of each piece of the answers.
        self.change: Callable[[bytes], bytes] = bytes
        self.ends: set[socket.socket] = set()
        self.listener = socket.socket(socket.AF_UNIX)
        Path(path).unlink(missing_ok=True)
        self.listener.bind(path)
        self.listener.listen(64)
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """Ends all connections, and takes no new ones until `is_cut` is false."""
        self.is_cut = True
        for end in tuple(self.ends):
            _hang_up(end)

    def close(self) -> None:
        """Ends it."""
        self.cut()
        _hang_up(self.listener)
        self.listener.close()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self.listener.accept()
            except OSError:
                return
            server = socket.socket(socket.AF_UNIX)
            try:
                if self.is_cut:
                    raise ConnectionError
                server.connect(self.server)
            except OSError:
                client.close()
                server.close()
                continue
            threading.Thread(target=self._connect, args=(client, server), daemon=True).start()

    def _connect(self, client: socket.socket, server: socket.socket) -> None:
        with client, server:
            self.ends |= {client, server}
            answers = threading.Thread(target=self._pass_on, args=(server, client, "answers"), daemon=True)
            answers.start()
            self._pass_on(client, server, "requests")
            answers.join()
            self.ends -= {client, server}

    def _pass_on(self, source: socket.socket, sink: socket.socket, way: Way) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(self.piece):
                time.sleep(self.pause)
                while way in self.held and not self.is_cut:
                    time.sleep(0.005)
                sink.sendall(self.change(data) if way == "answers" else data)
        # What is on its way to the other end still arrives there.
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_WR)


def _hang_up(end: socket.socket) -> None:
    with contextlib.suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
