"""Values that must never be missing, beside computed results, a counter and locks."""

import contextlib
import random
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

from distributed_consistent_cache import CacheError, InternalError
from faults.workloads.values import Values, next_value

LOCK_TTL = 3.0


class KeptValues(Values):
    """Each key has one writer, and is never removed. It runs in threads.

    writers: the names of all clients. filler_bytes: the size of unread values that keep the servers full, or 0.
    """

    KEYS_EACH = 200

    def __init__(self, *args: Any, writers: list[str], filler_bytes: int = 0, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._keys = [key for writer in writers for key in self._keys_of(writer)]
        self._filler_bytes = filler_bytes
        # Stands for the database.
        self._rows: dict[str, tuple[str, int]] = {}
        self._increments: list[str] = []
        self._holds: list[tuple[str, float, float]] = []
        self._conditional_errors: list[str] = []
        self._raised_at: list[float] = []
        self._calls_by_worker = [0] * self.workers

    def _keys_of(self, writer: str) -> list[str]:
        return [f"{writer}-{number}" for number in range(self.KEYS_EACH)]

    def fill(self) -> None:
        for key in self._keys_of(self.name):
            self._put(key)

    async def work(self, number: int, chance: random.Random) -> None:
        own_keys = self._keys_of(self.name)[number :: self.workers]
        async for _ in self.turns(chance):
            self._calls_by_worker[number] += 1
            match chance.choice(["put", "put", "delete", "result", "incr", "lock", *["get"] * 4]):
                case "put":
                    self._put(chance.choice(own_keys))
                case "delete":
                    self._set_and_delete(f"scratch-{self.name}-{number}", chance)
                case "result":
                    self._compute(f"result-{chance.choice(own_keys[:3])}", chance)
                case "incr":
                    self._increment()
                case "lock":
                    self._hold(f"lock-{chance.randrange(4)}")
                case _:
                    await self.read(chance.sample(self._keys, chance.choice((1, 1, 20))))

    def _put(self, key: str) -> None:
        with next_value(self.log, key) as value:
            self.cache.put(key, value)

    def _set_and_delete(self, key: str, chance: random.Random) -> None:
        with self.log.call("remove", [key]):
            self.cache.set(key, 1)
            self.cache.delete(key)
            if self._filler_bytes:
                self.cache.set(f"filler-{chance.random()}", chance.randbytes(self._filler_bytes))

    def _compute(self, key: str, chance: random.Random) -> None:
        if key not in self._rows or chance.random() < 0.3:
            with next_value(self.log, key) as self._rows[key]:
                self.cache.clear_tag(key)

        with self.log.call("read", [key]) as outcomes:
            _, rank = self.cache.get_or_compute(key, lambda: self._rows[key], ttl=600, tags=[key])
            outcomes[key] = {"rank": rank}

    @contextlib.contextmanager
    def _conditional(self, call: str) -> Iterator[None]:
        """A conditional write may raise if its outcome is in doubt."""
        try:
            yield
        except InternalError:
            raise
        except CacheError as error:
            self._conditional_errors.append(f"{call}: {type(error).__name__}")
            self._raised_at.append(time.monotonic())

    def _increment(self) -> None:
        self._increments.append("tried")
        with self._conditional("incr"):
            self.cache.incr("counter")
            self._increments.append("acknowledged")

    def _hold(self, name: str) -> None:
        lock = self.cache.lock(name, ttl=LOCK_TTL, timeout=0)
        expires = time.monotonic() + LOCK_TTL
        with self._conditional("acquire"):
            if lock.acquire():
                began = time.monotonic()
                time.sleep(0.1)
                self._holds.append((name, began, min(time.monotonic(), expires)))
                with self._conditional("release"):
                    lock.release()

    def outcome(self) -> dict[str, Any]:
        return {
            "holds": self._holds,
            "increments": Counter(self._increments),
            "errors": self._conditional_errors,
            "raised at": self._raised_at,
            "calls": sum(self._calls_by_worker),
        }

    def lost_keys(self) -> int:
        """Asks the servers, and not the near cache."""
        return len(self._keys) - len(self.cache.get_many(self._keys, read_quorum="one"))

    def counter(self) -> int:
        return self.cache.incr("counter", 0)

    def is_in_sync(self) -> bool:
        return all(server.state == "live" for server in self.cache.servers())
