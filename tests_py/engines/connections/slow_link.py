"""A TCP tunnel on loopback to a test's server, with a limited rate or a delay."""

import contextlib
import queue
import socket
import threading
import time


class SlowLink(contextlib.ExitStack):
    """Forwards requests at `rate` bytes a second, and replies after `delay`. It acknowledges `buffer_bytes` ahead."""

    def __init__(self, server, *, rate=1e12, buffer_bytes=1 << 20, delay=0.0):
        super().__init__()
        self.server = server
        self.rate = rate
        self.delay = delay
        # Runs before these bytes are forwarded to the client.
        self.on_reply = lambda data: None

        self.listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
        self.callback(shut_down, self.listener)
        self.url = f"redis://127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                near = self.enter_context(self.listener.accept()[0])
                near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                far = self.enter_context(socket.socket(socket.AF_UNIX))
                far.connect(self.server.socket)
                self.callback(shut_down, near)

                replies = queue.SimpleQueue()
                threading.Thread(target=self._copy_requests, args=(near, far), daemon=True).start()
                threading.Thread(target=self._receive_replies, args=(far, replies), daemon=True).start()
                threading.Thread(target=self._send_replies, args=(replies, near), daemon=True).start()

    def _copy_requests(self, near, far):
        with contextlib.suppress(OSError):
            while data := near.recv(min(int(self.rate / 100), 1 << 16)):
                far.sendall(data)
                time.sleep(len(data) / self.rate)
        shut_down(far)

    def _receive_replies(self, far, replies):
        with contextlib.suppress(OSError):
            while data := far.recv(1 << 16):
                replies.put((time.monotonic() + self.delay, data))
        replies.put(None)

    def _send_replies(self, replies, near):
        with contextlib.suppress(OSError):
            for due, data in iter(replies.get, None):
                time.sleep(max(0, due - time.monotonic()))
                self.on_reply(data)
                near.sendall(data)
        shut_down(near)


def shut_down(connection):
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
