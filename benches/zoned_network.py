"""Three zones on loopback, for `failover.py`. Zone 0 can be cut off, stalled or killed. Needs Linux.

Every port is behind a proxy, also between servers. A proxy finds a connection's zone by the process that has opened it.
"""

import asyncio
import contextlib
import socket
import subprocess
import tempfile
import threading
import time
from pathlib import Path
from typing import Final, NamedTuple

from distributed_consistent_cache._local import program

HOST: Final = "127.0.0.1"
ZONES: Final = range(3)


class Port(NamedTuple):
    """Where a server listens, and where others reach it."""

    zone: int
    own: int
    public: int


class Network(contextlib.ExitStack):
    """Its servers end with its `with` block."""

    def __init__(self) -> None:
        super().__init__()
        self.is_cut = False
        # The process ids in zone 0.
        self.failing_servers: list[int] = []
        self.failing_clients: list[int] = []
        self._loop = asyncio.new_event_loop()
        # The loop itself keeps no task alive.
        self._links: set[asyncio.Task[None] | None] = set()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def port(self, zone: int) -> Port:
        """Reserve a port, and start its proxy."""
        reserved = self.enter_context(socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind((HOST, 0))
        listener = socket.create_server((HOST, 0))
        port = Port(zone, reserved.getsockname()[1], listener.getsockname()[1])

        starting = asyncio.start_server(lambda reader, writer: self._link(port, reader, writer), sock=listener)
        proxy = asyncio.run_coroutine_threadsafe(starting, self._loop).result()
        self.callback(self._loop.call_soon_threadsafe, proxy.close)
        return port

    def start(self, port: Port, *lines: str, is_sentinel: bool = False) -> None:
        """Start a server with these lines of configuration, and wait until it listens."""
        folder = self.enter_context(tempfile.TemporaryDirectory())
        file = Path(folder, "server.conf")
        file.write_text("\n".join([f"bind {HOST}", f"port {port.own}", f"dir {folder}", *lines, ""]))
        command = [str(program()), str(file), *(["--sentinel"] if is_sentinel else [])]
        process = self.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        self.callback(process.kill)
        if port.zone == 0:
            self.failing_servers.append(process.pid)

        while process.poll() is None:
            with contextlib.suppress(OSError), socket.create_connection((HOST, port.own)):
                return
            time.sleep(0.05)
        raise RuntimeError(f"a server has refused its configuration: {lines}")

    def _is_from_failing_zone(self, source: int, target: int) -> bool:
        ends = f"0100007F:{source:04X} 0100007F:{target:04X}"
        names = {f"socket:[{row.split()[9]}]" for row in Path("/proc/net/tcp").read_text().splitlines() if ends in row}
        for process in self.failing_servers + self.failing_clients:
            for file in Path(f"/proc/{process}/fd").glob("*"):
                with contextlib.suppress(OSError):
                    if str(file.readlink()) in names:
                        return True
        return False

    async def _link(self, port: Port, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._links.add(asyncio.current_task())
        # The search takes milliseconds, which must delay no traffic.
        _, source_port = writer.get_extra_info("peername")
        is_from_failing_zone = self._loop.run_in_executor(None, self._is_from_failing_zone, source_port, port.public)

        async def is_blocked() -> bool:
            return self.is_cut and await is_from_failing_zone != (port.zone == 0)

        async def wait_for_network() -> None:
            while await is_blocked():
                await asyncio.sleep(0.05)

        async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            with contextlib.suppress(OSError):
                while data := await source.read(1 << 16):
                    await wait_for_network()
                    sink.write(data)
            await wait_for_network()
            sink.close()

        with contextlib.closing(writer), contextlib.suppress(OSError):
            if await is_blocked():
                # Such a connection would never have opened, so its requests must not arrive later.
                await wait_for_network()
            else:
                server_reader, server_writer = await asyncio.open_connection(HOST, port.own)
                await asyncio.gather(copy(reader, server_writer), copy(server_reader, writer))
