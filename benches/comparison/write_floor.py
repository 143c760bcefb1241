"""The floor of each Django write: the commands that this cache needs for it, without any other work.

The scripts compare nothing. The requests are encoded before the clock starts, and go through a bare socket.
A batch needs a server with MSETEX.
"""

import contextlib
import itertools
import socket
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from distributed_consistent_cache._cli import loopback

# About the sizes of a small dict and of a counter, with header and signature, and of a tombstone.
RECORD_BYTES: Final = 104
COUNTER_BYTES: Final = 60
TOMBSTONE_BYTES: Final = 31
RECEIVE_BYTES: Final = 1 << 20
# Each request ends with a read of the clear record, which is absent.
LAST_REPLY: Final = b"$-1\r\n"

# KEYS has a key for each record in ARGV, and then the generation keys.
SCRIPTS: Final = {
    "single": """
        redis.call('TIME')
        local held = {}
        for n = 1, #ARGV do
          held[n] = redis.call('GETRANGE', KEYS[n], '0', '30')
          redis.call('SET', KEYS[n], ARGV[n], 'PX', '300000')
        end
        redis.call('DEL', KEYS[#KEYS])
        return held
    """,
    "batch": """
        redis.call('TIME')
        local keys, records, count = KEYS, ARGV, #ARGV
        local held, words = redis.call('MGET', unpack(keys, 1, count)), { unpack({}, 1, 2 * count + 2) }
        for n = 1, count do words[2 * n - 1], words[2 * n] = keys[n], records[n] end
        words[2 * count + 1], words[2 * count + 2] = 'PX', '300000'
        redis.call('MSETEX', count, unpack(words))
        redis.call('DEL', unpack(keys, count + 1))
        return held
    """,
    "counter": """
        local held = redis.call('GETRANGE', KEYS[1], '0', '99')
        redis.call('SET', KEYS[1], ARGV[1], 'KEEPTTL')
        return held
    """,
}


def _command(*words: object) -> bytes:
    encoded = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(encoded) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in encoded)


def _generation_key(key: str) -> str:
    return f"dcc:tag:dcc:key:{{AKOB}}{key}"


class Floor:
    """Has the write methods of a backend. Each only queues its request, and `send` makes the round trips."""

    def __init__(self, server: loopback.Server, connection: socket.socket) -> None:
        self._connection = connection
        self._digests = {
            name: server.command(f'SCRIPT LOAD "{" ".join(text.split())}"') for name, text in SCRIPTS.items()
        }
        self._numbers = itertools.count()
        self._requests: list[bytes] = []
        self._buffer = bytearray(RECEIVE_BYTES)

    def set(self, key: str, _value: object) -> None:
        """Replace one record."""
        self._queue(self._script("single", [key], [_generation_key(key)], RECORD_BYTES))

    def set_many(self, items: dict[str, object]) -> None:
        """Replace many records."""
        self._queue(self._script("batch", [*items], [*map(_generation_key, items)], RECORD_BYTES))

    def add(self, key: str, _value: object) -> None:
        """Read a key, store a record if it has none, and look for its generation key."""
        store = _command("SET", key, bytes(RECORD_BYTES), "NX", "PX", 300_000)
        self._queue(_command("GET", key) + store + _command("GETRANGE", _generation_key(key), 0, TOMBSTONE_BYTES - 1))

    def incr(self, key: str) -> None:
        """Replace a counter."""
        self._queue(self._script("counter", [key], [], COUNTER_BYTES) + _command("DEL", _generation_key(key)))

    def delete(self, key: str) -> None:
        """Write a delete record, and replace the value by a tombstone."""
        names = (f"dcc:gone:{key:>29}", key)
        sets = b"".join(_command("SET", name, bytes(TOMBSTONE_BYTES), "GET", "PX", 70_000) for name in names)
        self._queue(sets + _command("DEL", _generation_key(key)))

    def send(self) -> None:
        """Send the queued requests, each after the replies to the one before."""
        for request in self._requests:
            self._connection.sendall(request)
            length = 0
            while not self._buffer.endswith(LAST_REPLY, 0, length):
                received = self._connection.recv_into(memoryview(self._buffer)[length:])
                assert received, "the server closed the connection"
                length += received
        self._requests.clear()

    def _script(self, name: str, written: Sequence[str], deleted: Sequence[str], record_bytes: int) -> bytes:
        # Lua stores equal strings once, and real records all differ.
        records = [next(self._numbers).to_bytes(record_bytes, "little") for _ in written]
        return _command("EVALSHA", self._digests[name], len(written) + len(deleted), *written, *deleted, *records)

    def _queue(self, commands: bytes) -> None:
        self._requests.append(commands + _command("HGET", "~ledger", "cleared"))


def has_msetex(server: loopback.Server) -> bool:
    """Return whether the server can run the floor of a batch."""
    return server.command("EVAL \"return #(redis.call('COMMAND', 'INFO', 'MSETEX')[1] or {})\" 0") != "0"


def _connect(server: loopback.Server) -> socket.socket:
    connection = socket.create_connection((loopback.HOST, server.port), loopback.WAIT_SECONDS_MAX)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


@contextlib.contextmanager
def floor_on(server: loopback.Server) -> Iterator[Floor]:
    """Yield a floor, and check afterwards that none of its commands has failed."""
    with _connect(server) as connection:
        yield Floor(server, connection)
    assert server.info("total_error_replies") == "0", server.command("INFO errorstats")


@contextlib.contextmanager
def listener_on(server: loopback.Server) -> Iterator[Callable[[], None]]:
    """Subscribe to all invalidations. Yields a function that discards those that have arrived."""

    def discard() -> None:
        with contextlib.suppress(BlockingIOError):
            connection.recv(RECEIVE_BYTES)

    with _connect(server) as connection:
        connection.sendall(_command("HELLO", 3) + _command("CLIENT", "TRACKING", "ON", "BCAST"))
        connection.setblocking(False)
        yield discard
