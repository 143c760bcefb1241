"""Rows for a fleet that loses one of three servers: what 64 reading threads notice, and how long the resync takes."""

import contextlib
import random
import shutil
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from distributed_consistent_cache import Cache
from distributed_consistent_cache._cli import loopback
from distributed_consistent_cache._local import program

from .rows import Experiment, Result, Rows, Target, figure, percentile
from .setup import Setup, new_server, unix_url
from .values import small_items

THREADS: Final = 64
GETS_PER_SECOND: Final = 2_000
TIMEOUT_SECONDS: Final = 0.25
# Gets are compared over half of this time, before and after the failure.
PHASE_SECONDS: Final = 2.0


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    if not setup.has_servers:
        return
    # With two replicas on three servers, each server has two thirds of the entries.
    entries, threads = setup.scaled(150_000), setup.scaled(THREADS)
    for name, how in (("is killed", signal.SIGKILL), ("hangs", signal.SIGSTOP)):
        yield Experiment(f"a server {name} under {threads} readers", partial(_under_load, entries, threads, how))
    yield Experiment("a server is killed without readers", partial(_without_readers, entries))


@contextlib.contextmanager
def _fleet(keys: dict[str, bytes]) -> Iterator[tuple[Cache[bytes], loopback.Server, contextlib.ExitStack]]:
    """Yield a filled cache, the server that will fail, and the stack that ends the servers."""
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(new_server()) for _ in range(3)]
        urls = list(map(unix_url, servers))
        with Cache.connect(urls, replicas=2, timeout=20, near=None) as writer:
            writer.sync()
            writer.put_many(keys, 1)
        with Cache.connect(urls, replicas=2, timeout=TIMEOUT_SECONDS, near=None) as cache:
            yield cache, servers[1], stack


def _resync(cache: Cache[bytes], killed: loopback.Server, stack: contextlib.ExitStack) -> Iterator[Result]:
    def is_live() -> bool:
        return any(server.address == unix_url(killed) and server.state == "live" for server in cache.servers())

    assert loopback.eventually(lambda: not is_live())
    shutil.rmtree(killed.folder)
    restarted = stack.enter_context(loopback.server(str(program()), killed.folder))
    began = time.perf_counter()
    assert loopback.eventually(is_live)
    yield figure("seconds to resync", time.perf_counter() - began)
    yield figure("entries resynced", int(restarted.command("DBSIZE")))


def _without_readers(entries: int) -> Iterator[Result]:
    with _fleet(small_items(entries)) as (cache, victim, stack):
        victim.process.kill()
        yield from _resync(cache, victim, stack)


def _under_load(entries: int, threads: int, how: signal.Signals) -> Iterator[Result]:
    items, done = small_items(entries), threading.Event()
    keys = list(items)

    def read() -> list[tuple[float, float, bool]]:
        calls = []
        due = time.perf_counter()
        while not done.is_set():
            # A call is timed from when it was due, so a stall also counts for the calls that it has delayed.
            due += random.expovariate(GETS_PER_SECOND / threads)
            time.sleep(max(0, due - time.perf_counter()))
            is_hit = cache.get(random.choice(keys))[1] == 1
            calls.append((due, (time.perf_counter() - due) * 1e3, is_hit))
        return calls

    with _fleet(items) as (cache, victim, stack), ThreadPoolExecutor(threads) as pool:
        readers = [pool.submit(read) for _ in range(threads)]
        try:
            time.sleep(PHASE_SECONDS)
            failed_at = time.perf_counter()
            victim.process.send_signal(how)
            time.sleep(PHASE_SECONDS)
            if how == signal.SIGKILL:
                yield from _resync(cache, victim, stack)
        finally:
            done.set()
        # A get that raised is raised here.
        calls = [call for reader in readers for call in reader.result()]
    before = [ms for began, ms, _ in calls if 0 < failed_at - began <= PHASE_SECONDS / 2]
    after = [ms for began, ms, _ in calls if 0 <= began - failed_at < PHASE_SECONDS / 2]
    yield Result("p99 of `get`, ms", percentile(after, 0.99), {"before": percentile(before, 0.99)})
    yield figure("slowest `get`, ms", max(ms for _, ms, _ in calls))
    yield figure("misses", sum(not is_hit for *_, is_hit in calls), Target(0))
