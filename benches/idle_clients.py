"""One process of the clients that `idle.py` measures.

    python benches/idle_clients.py CASE COUNT URL...

With `--baseline` it also runs on another build, so it imports only public names.
"""

import itertools
import os
import sys
import time
from dataclasses import dataclass
from typing import Any, Final

from distributed_consistent_cache import Cache


@dataclass(frozen=True)
class Case:
    """One row. call_seconds: the time between two reads of a client, or None for no reads."""

    topology: str
    has_near: bool = True
    call_seconds: float | None = None


CASES: Final = {
    "single": Case("single"),
    "single-no-near": Case("single", has_near=False),
    "single-call-every-5s": Case("single", call_seconds=5.0),
    "single-active": Case("single", call_seconds=1.0),
    "cluster": Case("cluster"),
    "cluster-no-near": Case("cluster", has_near=False),
    "fleet": Case("fleet"),
    "fleet-active": Case("fleet", call_seconds=1.0),
}


def run_clients(case: Case, urls: list[str], count: int) -> None:
    """Run clients until this process is killed, or its parent ends."""
    options: dict[str, Any] = {"signing_key": b"k" * 32, "timeout": 20, "connect_timeout": 60}
    # The writes of the start would make an adaptive near cache stop listening.
    options |= {"near_adaptive": False} if case.has_near else {"near": None}
    parent = os.getppid()

    caches = []
    for _ in range(count):
        time.sleep(-time.monotonic() % (1 / count))
        # With one prefix for all processes, the writes of the start would cause half a million pushes.
        cache: Cache[Any] = Cache.connect(urls, prefix=f"{os.getpid()}:", **options)
        cache.put_many({f"user:{part}": part for part in range(8)})
        cache.get("user:0")
        caches.append(cache)
    print("connected", flush=True)

    for cache in itertools.cycle(caches):
        if os.getppid() != parent:
            return
        if case.call_seconds is None:
            time.sleep(1)
        else:
            time.sleep(-time.monotonic() % (case.call_seconds / count))
            cache.get("user:0")


if __name__ == "__main__":
    run_clients(CASES[sys.argv[1]], sys.argv[3:], int(sys.argv[2]))
