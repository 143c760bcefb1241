"""Stored values. Each holds the key and the rank of its put, so the oracle can tell where an answer came from."""

import contextlib
import random
import time
from collections.abc import Iterator, Sequence
from typing import Any

from faults.history import Fault, Log
from faults.oracle import STALENESS
from faults.workloads import Workload
from support.topologies import poll

# Turns `time.monotonic()` into the time since 1970.
EPOCH_OFFSET = time.time() - time.monotonic()


class Values(Workload):
    def rank_of(self, value: Any, timestamp: int) -> int:
        return value[1]

    async def read(self, keys: Sequence[str]) -> None:
        with self.log.call("read", keys) as outcomes:
            if len(keys) > 1:
                found = await self.result(self.cache.get_many(keys))
            else:
                found = {keys[0]: await self.result(self.cache.get(keys[0]))}
            for key, (value, timestamp) in found.items():
                if timestamp >= 0:
                    outcomes[key] = {"rank": self.rank_of(value, timestamp), "origin": value[:2]}


class OwnedValues(Values):
    """Each key has one writer and is never removed. A client without own keys only reads."""

    THREADS, TASKS = 16, 200
    # Two for each worker.
    OWN_KEYS = (*(f"threads-{n}" for n in range(2 * THREADS)), *(f"tasks-{n}" for n in range(2 * TASKS)))
    # Only the scenario writes these, so they stay in the near caches in between.
    QUIET_KEYS = tuple(f"quiet-{number}" for number in range(48))
    KEYS = OWN_KEYS + QUIET_KEYS

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._is_paused, self._writing = False, set()

    async def work(self, number: int, chance: random.Random) -> None:
        async for _ in self.turns(chance):
            key, wants_to_write = f"{self.name}-{2 * number + chance.randrange(2)}", chance.random() < 0.3
            keys = chance.sample(self.KEYS, chance.choice((1, 1, 1, 5)))
            # In this order, `pause_writes` either sees the write or prevents it.
            self._writing.add(key)
            if writes := wants_to_write and not self._is_paused and key in self.OWN_KEYS:
                with next_value(self.log, key) as value:
                    await self.result(self.cache.put(key, value))
            self._writing.discard(key)
            if not writes:
                await self.read(keys)

    def pause_writes(self) -> None:
        """Returns when no write is in flight. Reads go on."""
        self._is_paused = True
        poll(lambda: not self._writing, "the writes in flight")

    def resume_writes(self) -> None:
        self._is_paused = False

    def primary(self) -> str:
        return self.sync_cache.servers()[0].address


@contextlib.contextmanager
def next_value(log: Log, key: str) -> Iterator[tuple[str, int]]:
    """Yields a value for a key of `OwnedValues`, and records the put that the block makes."""
    rank = time.monotonic_ns()
    with log.call("put", [key], rank=rank) as outcomes:
        yield key, rank
        outcomes[key] = {"copies": 1}


class SharedValues(Values):
    """All clients put and remove all keys, on a fleet. Four keys in five get timestamps, and the others the clock's.

    No key mixes both, because the highest timestamp then need not win: see `src/simulation/mixed_rows.rs`.
    A rank is twice the timestamp, and one more for a remove, which beats the puts of its time.
    """

    # A few are written all the time, and most once in some seconds, so an old value stays to be seen.
    KEYS, HOT_KEYS = 3000, frozenset(f"key-{number}" for number in range(50))
    # Clients follow the servers' clocks. A timestamp from the cache's clock is at most this far behind the real time.
    CLOCK_SECONDS = 0.3
    # Servers are repaired this soon after the last fault, even on a busy machine.
    REPAIR_SECONDS = 20

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._quorums = (1, settings["replicas"])
        # The hot key that was read last, which is therefore in the near cache.
        self._last_hot_key = "key-0"

    def rank_of(self, value: Any, timestamp: int) -> int:
        return 2 * timestamp

    def start(self) -> None:
        super().start()
        self.in_thread(self._watch_servers)

    async def work(self, number: int, chance: random.Random) -> None:
        ended = time.monotonic()
        async for _ in self.turns(chance):
            action = chance.choice(["get", "get", "get_many", "put", "put", "remove"])
            count = {"get_many": 8, "put": chance.choice([1, 1, 1, 10])}.get(action, 1)
            keys = sorted({f"key-{int(self.KEYS * chance.random() ** 3)}" for _ in range(count)})
            if time.monotonic() - ended > STALENESS:
                # This process was paused, so it missed the invalidations of its near cache.
                await self.read([self._last_hot_key])
            elif action in ("put", "remove"):
                self._write(action, keys, chance)
            else:
                await self.read(keys)
                self._last_hot_key = next((key for key in keys if key in self.HOT_KEYS), self._last_hot_key)
            ended = time.monotonic()

    def _write(self, action: str, keys: list[str], chance: random.Random) -> None:
        by_clock, quorum = keys[0].endswith(("0", "5")), chance.choice(self._quorums)
        keys = [key for key in keys if key.endswith(("0", "5")) == by_clock]
        # One put in ten is late, with what its writer read seconds ago.
        age = chance.uniform(0, 5) if action == "put" and chance.random() < 0.1 else 0
        seconds = time.monotonic() + EPOCH_OFFSET - (self.CLOCK_SECONDS if by_clock else age)
        microseconds = int(seconds * 1e6)
        rank, timestamp = 2 * microseconds + (action == "remove"), None if by_clock else microseconds
        padding = "x" * chance.choice([0, 10, 100, 1_000, 30_000])
        with self.log.call(
            action, keys, rank=rank, is_lower_bound=by_clock, is_large=len(padding) > 16_000
        ) as outcomes:
            if action == "put":
                items = {key: (key, rank, padding) for key in keys}
                refused = self.cache.put_many(items, timestamp, write_quorum=quorum)
            else:
                refused = [] if self.cache.remove(keys[0], timestamp, write_quorum=quorum) else keys
            outcomes.update({key: {"copies": quorum} for key in keys if key not in refused})

    def _watch_servers(self) -> None:
        """Records each server that this client considers down, from the time at which it was last up."""
        last_up: dict[int, float] = {}
        while not self.is_over.wait(0.05):
            for server in self.cache.servers():
                if server.state == "down":
                    self.log.add(
                        Fault("seen as down", last_up.get(server.id, 0), time.monotonic(), server.id, self.name)
                    )
                else:
                    last_up[server.id] = time.monotonic()

    def _is_live(self) -> bool:
        return all(server.state == "live" for server in self.cache.servers())

    def await_repair(self) -> None:
        # `servers()` shows the last heartbeat, which may be from before a server evicted its metadata key. A call uses
        # none that is older than `staleness`.
        time.sleep(STALENESS)
        self.cache.get("never written")
        poll(self._is_live, "all servers to become live without a manual repair (F6)", seconds=self.REPAIR_SECONDS)

    def repair(self) -> None:
        # A new process joins the quarantine of a server that has just restarted, which hides that server's state.
        poll(lambda: all(server.state != "unheard" for server in self.cache.servers()), "the end of a quarantine")
        assert self.cache.sync().converged, "the repair did not converge (F6)"
        assert self._is_live(), f"a server is not live after the repair (F6): {self.cache.servers()}"
