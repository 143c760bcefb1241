"""Increments, swaps, adds and locks, for which all clients compete."""

import random
import time
from typing import Any, NamedTuple

from distributed_consistent_cache import CacheError, InternalError
from faults.workloads import Workload

# Few, so that calls overlap.
KEYS_EACH = 3


class Decision(NamedTuple):
    """One call. `prize` names what it has won, which no other call may win too."""

    ended: float
    prize: str | None = None
    error: str | None = None


class Decisions(Workload):
    """It runs in threads. A lost increment or swap shows as a number that is reached twice."""

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._decisions: list[Decision] = []

    async def work(self, number: int, chance: random.Random) -> None:
        calls = [self._increment, self._swap, self._add, self._lock, self._set]
        async for _ in self.turns(chance):
            call = chance.choice(calls)
            try:
                prize = call(chance)
            except InternalError:
                raise
            except CacheError as error:
                self._decisions.append(Decision(time.monotonic(), error=type(error).__name__ + call.__name__))
            else:
                self._decisions.append(Decision(time.monotonic(), prize))

    def _increment(self, chance: random.Random) -> str:
        key = f"counter-{chance.randrange(KEYS_EACH)}"
        return f"{key} = {self.cache.incr(key)}"

    def _swap(self, chance: random.Random) -> str | None:
        key = f"stock-{chance.randrange(KEYS_EACH)}"
        number, timestamp = self.cache.get(key, 0)
        return f"{key} = {number + 1}" if self.cache.compare_and_put(key, number + 1, timestamp) else None

    def _add(self, chance: random.Random) -> str | None:
        key = _recent_key("job", chance)
        return key if self.cache.add(key, self.name) else None

    def _lock(self, chance: random.Random) -> str | None:
        key = _recent_key("lock", chance)
        return key if self.cache.lock(key, ttl=3600).acquire(blocking=False) else None

    def _set(self, chance: random.Random) -> None:
        self.cache.set(f"value-{chance.randrange(20)}", self.name, ttl=2)

    def decisions(self) -> list[Decision]:
        return self._decisions

    def is_in_sync(self) -> bool:
        return all(server.state == "live" for server in self.cache.servers())


def _recent_key(kind: str, chance: random.Random) -> str:
    """The newest key, which changes four times a second, or one from before the last partition ended."""
    age_seconds = chance.choice([0, chance.uniform(0, 15)])
    return f"{kind}-{int(4 * (time.monotonic() - age_seconds))}"
