"""A server's keys as JSON, and back. Unlike an RDB file, it loads into any Valkey or Redis version at any address."""

import contextlib
import re

import xxhash

from distributed_consistent_cache import Cache
from support import servers

from .sample_data import YEAR

MEMBERSHIP_KEY = "dcc:~ring"
METADATA_KEY = "dcc:~ledger"
# Held for seconds by the client that repairs. It is not data.
_LEASE_KEY = "dcc:~repairs"
# Of the checksum in the first line of the membership record.
_CHECKSUM_SEED = 0x636F_6E73_6973_7465


@contextlib.contextmanager
def running(count):
    """Start empty servers. They are sorted by URL, as member ids are."""
    with contextlib.ExitStack() as stack:
        started = []
        for _ in range(count):
            started.append(servers.Server())
            stack.callback(started[-1].folder.cleanup)
            stack.callback(started[-1].kill)
        yield sorted(started, key=lambda server: server.url)


def connect(started, **options):
    """Connect so that every replica has a write when it returns, and tombstones last as long as they can."""
    urls = [server.url for server in started]
    # The fixtures of fleets have two replicas.
    options.setdefault("replicas", min(2, len(urls)))
    return Cache.connect(urls, write_quorum="all", remember_removes=10 * YEAR, timeout=10, **options)


def restart(started):
    """Restart each server from an RDB file, which begins a new epoch."""
    for server in started:
        server.ask("SAVE")
        server.kill()
        server.start(saved=True)


def epoch_us(server):
    """Return when the epoch that a server stores began."""
    return int(server.ask("HGET", METADATA_KEY, "epoch").partition(b":")[2])


def dump(server):
    """Return the server's URL and its keys. A string is in hex; `ttl_ms` is the time left, or -1."""
    keys = {}
    for key in sorted(name.decode() for name in server.ask("KEYS", "*")):
        if key.startswith("dcc:~report:"):
            # Summaries are not stored data: they expire within minutes.
            continue
        if server.ask("TYPE", key) == b"hash":
            words = server.ask("HGETALL", key)
            fields = zip(words[::2], words[1::2], strict=True)
            keys[key] = {"hash": {field.decode(): value.hex() for field, value in fields}}
        elif key != _LEASE_KEY and (value := server.ask("GET", key)) is not None:
            keys[key] = {"string": value.hex(), "ttl_ms": server.ask("PTTL", key)}
    return {"url": server.url, "keys": keys}


def load(dumps, started):
    """Write one dump into each server."""
    for dumped, server in zip(relocated(dumps, started), started, strict=True):
        for key, stored in dumped["keys"].items():
            if "hash" in stored:
                for field, value in stored["hash"].items():
                    server.ask("HSET", key, field, bytes.fromhex(value))
            else:
                expiry = ("PX", stored["ttl_ms"]) if stored["ttl_ms"] > 0 else ()
                server.ask("SET", key, bytes.fromhex(stored["string"]), *expiry)


def relocated(dumps, started):
    """Return the dumps as if they had been written on these servers: the membership record names its members' URLs."""
    urls = {dumped["url"].encode(): server.url.encode() for dumped, server in zip(dumps, started, strict=True)}
    moved = []
    for dumped, server in zip(dumps, started, strict=True):
        keys = dict(dumped["keys"])
        if record := keys.get(MEMBERSHIP_KEY):
            head, checksum, body = re.fullmatch(rb"(?s)([^\n]* )(\d+)\n(.*)", bytes.fromhex(record["string"])).groups()
            assert int(checksum) == _checksum(body), "the membership record of the fixture is damaged"
            body = re.sub(rb"unix://\S+", lambda url: urls[url[0]], body)
            keys[MEMBERSHIP_KEY] = record | {"string": (b"%b%d\n%b" % (head, _checksum(body), body)).hex()}
        moved.append({"url": server.url, "keys": keys})
    return moved


def _checksum(body):
    return xxhash.xxh3_64_intdigest(body, _CHECKSUM_SEED) & 0xFFFF_FFFF
