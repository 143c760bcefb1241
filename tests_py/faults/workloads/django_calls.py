"""Django requests that make random calls on a few keys, and update rows under locks. Each process has one thread."""

import itertools
import os
import random
import time
from collections.abc import Callable
from typing import Any

import django
from django.conf import settings
from django.core.cache import cache
from django.core.signals import request_finished, request_started

from distributed_consistent_cache import QuorumError
from distributed_consistent_cache.contrib.django.lock import LockNotOwnedError
from faults.linearizability import Operation
from faults.workloads import Workload

WEIGHTS = {"get": 6, "set": 3, "add": 3, "incr": 4, "delete": 3, "touch": 1, "update": 4}
# All clients move on to new keys this often, which keeps the history of a key short enough to search.
KEY_SECONDS = 0.1
TTL = 600
FILLER_BYTES = 8000


class DjangoCalls(Workload):
    """The options are the alias in `CACHES`, and these:

    number: below 10, and unique among the clients. clears: the share of calls that clear the cache. fills: whether each
    request also stores a large value. is_strict: the history allows no difference from Redis.
    """

    def connect(self, url: str, options: dict[str, Any]) -> None:
        self._clears = options.pop("clears")
        self._fills = options.pop("fills")
        self._is_strict = options.pop("is_strict")
        # No two writes store the same value, also after increments.
        self._values = itertools.count(options.pop("number") * 1000, 10_000)
        self._history: list[Operation] = []
        self._raised = 0
        self._request_began = 0.0
        self._missed_at: dict[str, float] = {}

        settings.configure(SECRET_KEY="s" * 50, CACHES={"default": {"LOCATION": url, **options}})
        django.setup()
        cache.get("connect")

    def count(self) -> int:
        return len(self._history)

    def raised(self) -> int:
        """How many increments have raised QuorumError. The history has them as misses."""
        return self._raised

    def history(self) -> list[Operation]:
        return self._history

    async def work(self, number: int, chance: random.Random) -> None:
        async for _ in self.turns(chance):
            self._request_began = time.monotonic()
            self._missed_at.clear()
            request_started.send(None)

            if self._fills:
                cache.set(f"filler:{next(self._values)}", os.urandom(FILLER_BYTES), TTL)
            for _ in range(chance.randint(1, 4)):
                self._make_call(chance)
            request_finished.send(None)

    def _make_call(self, chance: random.Random) -> None:
        suffix = f"{int(time.monotonic() / KEY_SECONDS)}:{chance.randrange(2)}"
        (name,) = chance.choices(list(WEIGHTS), list(WEIGHTS.values()))

        if chance.random() < self._clears:
            self._record("clear", None, None, self._clear)
        elif name == "update":
            self._update(suffix)
        elif name == "add" and not self._is_strict and chance.random() < 0.5:
            # The add of an int is not guarded.
            self._call(name, f"key:{suffix}", float(next(self._values)))
        else:
            self._call(name, f"key:{suffix}", next(self._values) if name in {"set", "add"} else None)

    def _update(self, suffix: str) -> None:
        """Adds 1 to a row, by a `get` and a `set` under a lock. Half of the rows use `add` as their lock."""
        row = f"row:{suffix}"
        lock_key = f"lock:{suffix}"
        token = next(self._values)
        lock = cache.lock(lock_key, timeout=TTL) if suffix.endswith("0") else None
        # This leaves a copy in the near cache, which the lock's holder must not use.
        self._call("get", row)

        asked_at = time.monotonic()
        if lock:
            is_held = self._record("acquire", lock_key, token, lambda: lock.acquire(blocking=False))
        else:
            is_held = self._call("add", lock_key, token)
        if not is_held:
            return

        # Taking a lock begins a new fresh request.
        self._request_began = asked_at
        self._call("set", row, (self._call("get", row) or 0) + 1)

        if lock:
            self._record("release", lock_key, token, lambda: _release(lock))
        else:
            self._call("delete", lock_key)

    def _call(self, name: str, key: str, value: float | None = None) -> Any:
        calls = {
            "get": lambda: cache.get(key),
            "set": lambda: bool(cache.set(key, value, TTL)),
            "add": lambda: bool(cache.add(key, value, TTL)),
            "incr": lambda: self._incr(key),
            "touch": lambda: bool(cache.touch(key, TTL)),
            "delete": lambda: bool(cache.delete(key)),
        }
        result = self._record(name, key, value, calls[name])

        if name == "get" and result is None:
            self._missed_at.setdefault(key, self._request_began)
        elif name == "delete" or (result and name in {"get", "set", "add"}):
            self._missed_at.pop(key, None)
        return result

    def _record(self, name: str, key: str | None, argument: float | None, call: Callable[[], Any]) -> Any:
        began = time.monotonic()
        result = call()
        operation = Operation(self.name, name, key, argument, result, began, time.monotonic())

        if name == "get" and not self._is_strict:
            operation = operation._replace(request_began=self._request_began)
        if name in {"set", "add", "incr"} and not self._is_strict:
            operation = operation._replace(missed_at=self._missed_at.get(key))
        self._history.append(operation)
        return result

    def _incr(self, key: str) -> int | None:
        try:
            return cache.incr(key)
        except ValueError:
            return None
        except QuorumError:
            self._raised += 1
            return None

    def _clear(self) -> None:
        cache.clear()


def _release(lock: Any) -> bool:
    try:
        lock.release()
    except LockNotOwnedError:
        return False
    return True
