"""The loss of recently used keys on a full fleet: three servers with two replicas, whose memory has turned over."""

import contextlib
import random
import time
from collections.abc import Callable
from functools import partial

from distributed_consistent_cache import Cache
from faults.report import Findings, Settings
from support.connecting import open_cache
from support.helpers import wait_until
from support.servers import Server

# About 1,600 values fit.
MAXMEMORY = "6mb"
VALUE_BYTES = 3900
HOT_KEYS = [f"hot:{number}" for number in range(300)]

# A server's LRU clock counts seconds, so one turnover takes about 8 of them.
STEP_SECONDS = 0.05
STEPS_PER_TURNOVER = 160
READS_PER_STEP = 15
WRITES_PER_STEP = 10

LOSS_MAX = 0.04


def _wait_for_live(cache: Cache, count: int) -> None:
    wait_until(lambda: sum(server.state == "live" for server in cache.servers()) == count)


def _kill(cache: Cache, servers: list[Server]) -> None:
    servers[0].kill()
    _wait_for_live(cache, len(servers) - 1)


def _restart_all(cache: Cache, servers: list[Server]) -> None:
    for server in servers:
        server.kill()
        _wait_for_live(cache, len(servers) - 1)
        server.start()
        _wait_for_live(cache, len(servers))


def _remove_then_kill(cache: Cache, servers: list[Server]) -> None:
    cache.remove_server(next(server.id for server in cache.servers() if server.address == servers[-1].url))
    wait_until(lambda: len(cache.servers()) == len(servers) - 1)
    _kill(cache, servers[:-1])


def _turn_over(cache: Cache, settings: Settings) -> list[str]:
    """Reads the hot keys while others come and go. Returns all keys, the most recently used first."""
    rng = random.Random(settings.seed)
    value = rng.randbytes(VALUE_BYTES)
    used = []

    for step in range(STEPS_PER_TURNOVER * (8 if settings.is_long else 3)):
        keys = rng.sample(HOT_KEYS, READS_PER_STEP) + [f"cold:{step}:{number}" for number in range(WRITES_PER_STEP)]
        for key in keys:
            if cache.get(key)[0] is None:
                cache.put(key, value)
        used += keys
        time.sleep(STEP_SECONDS)

    return list(dict.fromkeys(reversed(used)))


def run(fault: Callable[[Cache, list[Server]], None], settings: Settings) -> Findings:
    with contextlib.ExitStack() as stack:
        servers = [Server("--maxmemory", MAXMEMORY) for _ in range(3)]
        for server in servers:
            stack.callback(server.kill)
        near = "16MB" if settings.seed % 2 else None
        cache = stack.enter_context(open_cache([server.url for server in servers], near=near))
        _wait_for_live(cache, len(servers))

        used = _turn_over(cache, settings)
        capacity = sum(server.ask("DBSIZE") for server in servers) // 2
        recent = used[: capacity // 3]

        fault(cache, servers)
        lost = sum(cache.get(key, read_quorum="one")[0] is None for key in recent)

    findings = Findings({"keys used": len(used), "keys that fit": capacity, "lost": f"{lost} of {len(recent)}"})
    findings.expect(len(used) > 2 * capacity, "the memory has not turned over")
    findings.expect(lost <= LOSS_MAX * len(recent), f"{lost} of the {len(recent)} most recently used keys were lost")
    return findings


SCENARIOS = {
    "full-fleet-kill": partial(run, _kill),
    "full-fleet-restarts": partial(run, _restart_all),
    "full-fleet-rebalance": partial(run, _remove_then_kill),
}
