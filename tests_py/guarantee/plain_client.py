"""Cache-aside with plain GET, SET and DEL. The oracle must catch it, which shows that a scenario can find old rows."""

import asyncio
import contextlib
import json
import socket
import threading
from urllib.parse import parse_qs, urlsplit

import servers
from guarantee.cache_client import TTL_SECONDS
from guarantee.database import kind_of

# The cache's default.
TIMEOUT_SECONDS = 0.25


class PlainClient:
    """The interface of `CacheClient`. Each row has one key, so every kind of invalidation is one DEL or SET."""

    # `servers.read_reply` raises RuntimeError for an error reply.
    ERRORS = (OSError, RuntimeError)

    def __init__(self, url, compute, *, is_async=False):
        self._urls = [urlsplit(one) for one in url.split()]
        self._compute = compute
        self._thread = threading.local()
        self.read = self._read_async if is_async else self._read

    def invalidate(self, row, new_value):
        if kind_of(row) == "put":
            self._ask("SET", row, json.dumps(new_value), "EX", TTL_SECONDS)
        else:
            self._ask("DEL", row)

    def _read(self, row):
        return self._get(row) or self._fill(row, self._compute(row))

    async def _read_async(self, row):
        cached = await asyncio.to_thread(self._get, row)
        return cached or await asyncio.to_thread(self._fill, row, await self._compute(row))

    def _get(self, row):
        with contextlib.suppress(*self.ERRORS):
            return json.loads(self._ask("GET", row) or "null")
        return None

    def _fill(self, row, value):
        with contextlib.suppress(*self.ERRORS):
            self._ask("SET", row, json.dumps(value), "EX", TTL_SECONDS)
        return value

    def _ask(self, name, row, *arguments):
        """Sends a command on this thread's connection for the row. Several URLs are shards."""
        url, command = self._urls[row % len(self._urls)], (name, f"row:{row}", *arguments)
        try:
            return self._send(url, command)
        except RuntimeError as error:
            if not str(error).startswith("MOVED"):
                raise
            return self._send(urlsplit(f"redis://{str(error).split()[-1]}"), command)

    def _send(self, url, command):
        connections = vars(self._thread)
        if url not in connections:
            connections[url] = _connect(url)
        try:
            return _call(connections[url], *command)
        except OSError:
            connections.pop(url).close()
            raise


def _connect(url):
    if url.scheme != "redis+sentinel":
        return _open(url.hostname, url.port, url.password)
    host, port = url.netloc.rpartition("@")[2].split(",")[0].split(":")
    with _open(host, port, parse_qs(url.query)["sentinel_password"][0]) as sentinel:
        host, port = _call(sentinel, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", url.path.split("/")[1])
    return _open(host.decode(), port, url.password)


def _open(host, port, password):
    """Connects with a handshake, as client libraries do. So no command reaches a stalled server on a new connection."""
    with socket.create_connection((host, int(port)), timeout=TIMEOUT_SECONDS) as connection:
        stream = connection.makefile("rwb")
    _call(stream, *(("AUTH", password) if password else ("PING",)))
    return stream


def _call(stream, *command):
    stream.write(servers.encode(command))
    stream.flush()
    return servers.read_reply(stream)
