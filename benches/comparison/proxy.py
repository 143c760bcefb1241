"""A TCP proxy that adds latency, so that benchmarks can count round trips."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator

from distributed_consistent_cache._cli import loopback


@contextlib.contextmanager
def delaying_proxy(port: int, delay_seconds: float) -> Iterator[int]:
    """Forward connections to a loopback port, and delay their requests. Yields the proxy's port."""
    loop, stop = asyncio.new_event_loop(), asyncio.Event()
    writers: list[asyncio.StreamWriter] = []

    def write(target: asyncio.StreamWriter, chunk: bytes) -> None:
        if not target.is_closing():
            target.write(chunk)

    async def forward(source: asyncio.StreamReader, target: asyncio.StreamWriter, delay: float) -> None:
        # Each chunk has its own timer, so a pipeline is delayed once however it is split.
        with contextlib.suppress(ConnectionError):
            while chunk := await source.read(1 << 16):
                loop.call_later(delay, write, target, chunk)
        loop.call_later(delay, target.close)

    async def serve(client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        server, to_server = await asyncio.open_connection(loopback.HOST, port)
        writers.append(to_client)
        await asyncio.gather(forward(client, to_server, delay_seconds), forward(server, to_client, 0))

    async def run() -> None:
        await stop.wait()
        listener.close()
        # Some clients have no way to disconnect.
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for writer in writers:
                writer.close()
            await asyncio.wait(tasks, timeout=delay_seconds)

    listener = loop.run_until_complete(asyncio.start_server(serve, loopback.HOST, 0))
    thread = threading.Thread(target=loop.run_until_complete, args=(run(),), daemon=True)
    thread.start()
    try:
        yield listener.sockets[0].getsockname()[1]
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()
        loop.close()
