"""What `dccache report` costs: a near hit with and without collecting, and the report by the number of keys.

python benches/report.py
"""

import statistics
import sys
import time
import timeit
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1] / "tests_py"))

import servers
from distributed_consistent_cache import Cache, _core
from distributed_consistent_cache._report.build import read_report

PROCESSES = 200


def near_hits(url: str) -> None:
    """Alternate between caches, so that a drift of the machine affects both. Several of each even out their layouts."""
    timers: dict[tuple[str, bool], list[timeit.Timer]] = {}
    for number in range(8):
        collects = number % 2 == 1
        cache: Cache[Any] = Cache.connect(url, prefix=f"hits{number}:", report_interval=10 if collects else None)
        cache.put("user:1", 1)
        names = {"get": cache.get, "function": cache.memoize(ttl=3600)(abs)}
        for call in ('get("user:1")', "function(1)"):
            timers.setdefault((call, collects), []).append(timeit.Timer(call, timer=time.thread_time, globals=names))
    times: dict[tuple[str, bool], list[float]] = {kind: [] for kind in timers}
    for _ in range(60):
        for kind, of_caches in timers.items():
            times[kind].append(statistics.mean(timer.timeit(10_000) for timer in of_caches) / 10_000 * 1e9)
    for call in ('get("user:1")', "function(1)"):
        off, on = times[call, False], times[call, True]
        more = statistics.median(one / other for one, other in zip(on, off, strict=True)) - 1
        print(f"{call}: {statistics.median(off):.1f} ns, collecting {statistics.median(on):.1f} ns, {more:+.1%}")


def report_time(server: servers.Server) -> None:
    """Each client has its own connections and summary, as a process has."""
    for _ in range(PROCESSES):
        with Cache.connect(server.url, prefix="shop:") as client:
            for group in range(10):
                client.get_or_compute_many([f"group{group}:{number}" for number in range(50)], dict.fromkeys, ttl=0.01)
    written = 0
    for keys in (10_000, 1_000_000):
        with Cache.connect(server.url, prefix="shop:", near=None, report_interval=None, timeout=10) as writer:
            writer.put_many((f"key:{number}", number) for number in range(written, keys))
        written, times, processes = keys, [], 0
        for _ in range(9):
            began = time.perf_counter()
            with _core.look_at_servers(server.url, prefix="shop:") as cache:
                processes = read_report(cache)["processes"]
            times.append(time.perf_counter() - began)
        print(f"{processes} processes, {keys:,} keys: {statistics.median(times) * 1000:.0f} ms")


if __name__ == "__main__":
    near_hits(servers.Server().url)
    report_time(servers.Server())
