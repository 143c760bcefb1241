"""The server's CPU time for Django's writes, compared with the least that a write with a version check can cost.

    python benches/write_floor.py

A floor is a script that makes only the commands of a write, without any check, followed by the read of the clear
record. All sides use one server in turns. This backend has no near cache here, so no side causes invalidations.
Needs Django, django-redis, and a server with MSETEX.
"""

import itertools
import statistics
from collections.abc import Callable
from typing import Any, Final

from comparison.django_backends import MANY, REDIS, open_backend
from comparison.rows import THIS
from comparison.setup import cpu_seconds, new_server
from comparison.values import RECORD
from distributed_consistent_cache._cli import loopback

ROUNDS: Final = 15
# About the size of RECORD with its header and signature, and of a tombstone.
STORED: Final = bytes(104)
TOMBSTONE: Final = bytes(31)

# KEYS has a key for each record in ARGV, and then the generation keys.
SINGLE_WRITES: Final = """
redis.call('TIME')
local held = {}
for n = 1, #ARGV do
  held[n] = redis.call('GETRANGE', KEYS[n], '0', '30')
  redis.call('SET', KEYS[n], ARGV[n], 'PX', '300000')
end
redis.call('DEL', KEYS[#KEYS])
return held
"""
BATCH: Final = """
redis.call('TIME')
local keys, records, count = KEYS, ARGV, #ARGV
local held, words = redis.call('MGET', unpack(keys, 1, count)), { unpack({}, 1, 2 * count + 2) }
for n = 1, count do words[2 * n - 1], words[2 * n] = keys[n], records[n] end
words[2 * count + 1], words[2 * count + 2] = 'PX', '300000'
redis.call('MSETEX', count, unpack(words))
redis.call('DEL', unpack(keys, count + 1))
return held
"""


class Floor:
    """The floors, with the methods of a backend."""

    def __init__(self, client: Any) -> None:
        self.pipeline = client.pipeline(transaction=False)
        self.single_writes = client.script_load(SINGLE_WRITES)
        self.batch = client.script_load(BATCH)
        # Lua stores equal strings once, and real records all differ.
        self.records = (number.to_bytes(8) + STORED[8:] for number in itertools.count())

    def set(self, key: str, _value: object) -> None:
        """Replace one record."""
        self._run(self.single_writes, [key, _generation_key(key)], [next(self.records)])

    def set_many(self, items: dict[str, Any]) -> None:
        """Replace many records."""
        self._run(self.batch, [*items, *map(_generation_key, items)], [next(self.records) for _ in items])

    def delete(self, key: str) -> None:
        """Read the value, and write a delete record and a tombstone."""
        self.pipeline.get(key)
        self._run(self.single_writes, [f"dcc:gone:{key:>29}", key, _generation_key(key)], [TOMBSTONE] * 2)

    def _run(self, script: str, keys: list[str], records: list[bytes]) -> None:
        self.pipeline.evalsha(script, len(keys), *keys, *records).hget("~ledger", "cleared").execute()


def _generation_key(key: str) -> str:
    return f"dcc:tag:dcc:key:{{AKOB}}{key}"


def measure(server: loopback.Server, sides: dict[str, Any], call: Callable[[Any, str], object], calls: int) -> str:
    """Return each side's microseconds per call, and their ratio to django-redis's."""
    samples: dict[str, list[float]] = {name: [] for name in sides}
    for turn, (name, cache) in itertools.product(range(ROUNDS), sides.items()):
        keys = [f"{turn}:{number}" for number in range(calls)]
        cache.set_many(dict.fromkeys(keys, RECORD))

        before = cpu_seconds(server)
        for key in keys:
            call(cache, key)
        samples[name].append((cpu_seconds(server) - before) / calls * 1e6)

    medians = {name: statistics.median(times) for name, times in samples.items()}
    return ", ".join(f"{name} {us:.0f} µs ({us / medians[REDIS]:.2f})" for name, us in medians.items())


def main() -> None:
    """Print one line for each write."""
    with new_server() as server:
        sides = {name: open_backend(name, server.url, prefix=name[0], client_side=False) for name in (THIS, REDIS)}
        sides["floor"] = Floor(sides[REDIS].client.get_client())

        with sides[THIS].cache:
            print("set:", measure(server, sides, lambda cache, key: cache.set(key, RECORD), 100))
            print("delete:", measure(server, sides, lambda cache, key: cache.delete(key), 100))
            print("set_many of 100:", measure(server, sides, lambda cache, _: cache.set_many(MANY), 8))


if __name__ == "__main__":
    main()
