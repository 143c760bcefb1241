"""Misses on a full server: replays request traces with `get_or_compute` and with plain GET and SET.

python benches/traces.py TRACE_FILE...

A trace is a gzip file with one integer key a line. Each client has its own allkeys-lru server. Both servers have the
`maxmemory` at which the plain client fits a tenth of the trace's distinct keys. The cache has its default options.

A server's LRU clock ticks once a second, so its evictions depend on the request rate. Both clients therefore make each
request in turn, in one paced loop.
"""

import argparse
import contextlib
import gzip
import itertools
import os
import socket
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from distributed_consistent_cache import Cache
from distributed_consistent_cache._base.text import size, table
from distributed_consistent_cache._cli import loopback
from distributed_consistent_cache._local import HOW_TO_INSTALL, program

# Random, so that compression does not help. With either client's overhead, it takes one 4 KiB allocation.
VALUE: Final = os.urandom(4000)
KEYS_PER_FITTING_KEY: Final = 10
# Requests between two sleeps.
BATCH: Final = 20


class PlainClient:
    """Cache-aside with GET and SET."""

    def __init__(self, server: loopback.Server) -> None:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(server.folder / "socket"))
            self._stream = connection.makefile("rwb")
        self.misses = 0

    def read(self, key: int) -> None:
        """Get a key, and set it on a miss."""
        name = b"key:%d" % key
        if self._call(b"GET", name) == b"$-1\r\n":
            self.misses += 1
            self._call(b"SET", name, VALUE)
        else:
            self._stream.read(len(VALUE) + 2)

    def close(self) -> None:
        """Close the connection."""
        self._stream.close()

    def _call(self, *words: bytes) -> bytes:
        """Send a command, and return the first line of its reply."""
        self._stream.write(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words))
        self._stream.flush()
        reply = self._stream.readline()
        if not reply.startswith((b"+", b"$")):
            raise OSError(f"{words[0].decode()} failed: {reply.decode().strip() or 'the connection was closed'}")
        return reply


@dataclass(frozen=True)
class Result:
    """What one replay measured."""

    maxmemory: int
    rate: float
    plain_misses: int
    cache_misses: int


def read_trace(path: Path, requests: int | None) -> list[int]:
    """Return the keys of a trace's first `requests` requests, or of all."""
    with gzip.open(path, "rt", encoding="ascii") as lines:
        keys = [int(line) for line in itertools.islice(lines, requests)]
    if not keys:
        raise ValueError("it is empty")
    return keys


def memory_for(server: loopback.Server, entries: int) -> int:
    """Return the memory that an empty server needs for this many plain entries. It is left empty."""
    # The first use of a command allocates its statistics.
    server.info("used_memory")
    with contextlib.closing(PlainClient(server)) as client:
        for key in range(entries):
            client.read(key)
        used = int(server.info("used_memory"))
    server.command("FLUSHALL")
    return used


def replay(executable: str, keys: list[int], rate: float) -> Result:
    """Replay the keys at `rate` requests a second."""
    cache_misses = 0

    def compute() -> bytes:
        nonlocal cache_misses
        cache_misses += 1
        return VALUE

    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dcc-")))
        plain_server, cache_server = (stack.enter_context(loopback.server(executable, folder / name)) for name in "ab")
        maxmemory = memory_for(plain_server, len(set(keys)) // KEYS_PER_FITTING_KEY)
        for server in (plain_server, cache_server):
            server.command(f"CONFIG SET maxmemory {maxmemory}")
        plain = stack.enter_context(contextlib.closing(PlainClient(plain_server)))
        cache = stack.enter_context(Cache.connect(f"unix://{cache_server.folder / 'socket'}"))
        started = time.monotonic()
        for number, key in enumerate(keys):
            if number % BATCH == 0:
                time.sleep(max(0.0, started + number / rate - time.monotonic()))
            plain.read(key)
            cache.get_or_compute(f"key:{key}", compute, ttl=None)
        return Result(maxmemory, len(keys) / (time.monotonic() - started), plain.misses, cache_misses)


def main() -> None:
    """Replay each trace and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("traces", nargs="+", type=Path, metavar="TRACE_FILE")
    parser.add_argument("--rate", type=float, default=1000, help="requests a second of each client (default: 1000)")
    parser.add_argument("--requests", type=int, help="replay only this many requests of each trace")
    options = parser.parse_args()
    if not options.rate > 0 or (options.requests is not None and options.requests < 1):
        parser.error("--rate and --requests must be above 0")
    executable = program() or parser.error(HOW_TO_INSTALL)
    traces = {}
    for path in options.traces:
        try:
            traces[path] = read_trace(path, options.requests)
        except (OSError, EOFError, ValueError) as error:
            parser.error(f"cannot read {path} as a gzip file with one integer a line: {error}")

    rows = []
    for path, keys in traces.items():
        result = replay(executable, keys, options.rate)
        counts = (len(keys), len(set(keys)), round(result.rate), result.plain_misses, result.cache_misses)
        ratio = result.cache_misses / result.plain_misses
        rows.append([path.name, size(result.maxmemory), *(f"{count:,}" for count in counts), f"{ratio:.3f}"])
    print(table(["trace", "maxmemory", "requests", "keys", "rate", "plain misses", "cache misses", "ratio"], rows))


if __name__ == "__main__":
    main()
