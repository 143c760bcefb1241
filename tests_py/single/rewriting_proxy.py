"""A proxy that rewrites a real server's replies, to stand in for services that cannot run here."""

import contextlib
import re
import socket
import threading
from pathlib import Path


class RewritingProxy:
    """Listens beside a server's Unix socket, and replaces `pattern` in everything that the server sends."""

    def __init__(self, server, pattern, replacement):
        self.server, self.pattern, self.replacement = server, re.compile(pattern), replacement
        self.url = f"{server.url}-proxy"
        self.rewrites = 0
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(f"{server.socket}-proxy")
        self.listener.listen()
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with contextlib.suppress(OSError):
            self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        Path(f"{self.server.socket}-proxy").unlink(missing_ok=True)

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=(self.listener.accept()[0],), daemon=True).start()

    def _serve(self, client):
        with client, socket.socket(socket.AF_UNIX) as upstream, contextlib.suppress(OSError):
            upstream.connect(self.server.socket)
            replies = threading.Thread(target=self._copy, args=(upstream, client, self._rewrite), daemon=True)
            replies.start()
            self._copy(client, upstream, self.forward)
            replies.join()

    def forward(self, data):
        """Called with each piece that a client sends."""
        return data

    def _rewrite(self, data):
        data, count = self.pattern.subn(self.replacement, data)
        self.rewrites += count
        return data

    @staticmethod
    def _copy(source, sink, change):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                sink.sendall(change(data))
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)
