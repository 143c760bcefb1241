"""A TCP proxy on loopback that adds latency, closes new connections, or silently drops the open ones."""

import asyncio
import contextlib
import socket
import threading


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


class TcpProxy:
    """Forwards `port` to `target`. Connecting, and each reply, takes `latency` seconds longer."""

    def __init__(self, target, latency=0.0):
        self.target, self.latency = target, latency
        # This many of the next connections are closed after the client's first bytes.
        self.to_close = 0
        self.accepted = 0
        self._dropped = 0
        # An event loop keeps only weak references to its tasks.
        self._tasks = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *exception):
        self._is_over.set()
        self._thread.join()

    def drop_silently(self):
        """The open connections carry nothing more, and neither end is told: what a NAT does after an idle timeout."""
        self._dropped = self.accepted

    async def _serve(self):
        server = await asyncio.start_server(self._connect, sock=self._listener)
        await asyncio.to_thread(self._is_over.wait)
        server.close()

    async def _connect(self, reader, writer):
        self.accepted += 1
        number = self.accepted
        self._tasks.append(asyncio.current_task())
        with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
            if self.to_close:
                self.to_close -= 1
                await reader.read(1 << 16)
                return
            await asyncio.sleep(self.latency)
            server_reader, server_writer = await asyncio.open_connection("127.0.0.1", self.target)
            with contextlib.closing(server_writer):
                await asyncio.gather(
                    self._forward(number, reader, server_writer, 0),
                    self._forward(number, server_reader, writer, self.latency),
                )

    async def _forward(self, number, reader, writer, latency):
        in_transit = asyncio.Queue()
        now = asyncio.get_running_loop().time

        async def receive():
            with contextlib.suppress(OSError):
                while data := await reader.read(1 << 16):
                    in_transit.put_nowait((now() + latency, data))
            in_transit.put_nowait((now() + latency, b""))

        async def deliver():
            data = None
            while data != b"":
                due, data = await in_transit.get()
                await asyncio.sleep(due - now())
                if number > self._dropped and not writer.is_closing():
                    writer.write(data) if data else writer.close()

        await asyncio.gather(receive(), deliver())
