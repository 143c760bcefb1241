"""Rows for `dccache report`: what collecting adds to a near-cache hit, and the report's time by the number of keys."""

import contextlib
import statistics
from collections.abc import Iterator
from functools import partial

from distributed_consistent_cache import Cache, _core
from distributed_consistent_cache._report.build import read_report

from .rows import THIS, Experiment, Result, Row, Rows, Sides, Turn, figure, seconds_of, timed
from .setup import Setup, new_server, unix_url


def rows(setup: Setup) -> Rows:
    """Return the rows."""
    if setup.has_servers:
        for call in ('get("user:1")', "memoized(1)"):
            yield Row(f"near-cache hit while collecting, `{call}`", partial(_hit, setup, call))
        yield Experiment(f"report on {setup.scaled(200)} processes", partial(_report, setup))


@contextlib.contextmanager
def _hit(setup: Setup, call: str) -> Iterator[Sides]:
    def side(interval: int | None) -> Turn:
        # Several caches even out where their objects lie in memory.
        turns = []
        for number in range(4):
            cache = Cache.connect(unix_url(setup.server), prefix=f"{interval}-{number}:", report_interval=interval)
            stack.enter_context(cache).put("user:1", 1)
            turns.append(timed(call, get=cache.get, memoized=cache.memoize(ttl=3600)(abs)))
        return lambda: statistics.mean(turn() for turn in turns)

    with contextlib.ExitStack() as stack:
        yield {THIS: side(10), "without": side(None)}


def _report(setup: Setup) -> Iterator[Result]:
    def report() -> None:
        with _core.look_at_servers(url, prefix="dcc:") as cache:
            assert read_report(cache)["processes"] > 0

    with new_server() as server:
        url = unix_url(server)
        # Each client has its own connections and summary, as a process has.
        for _ in range(setup.scaled(200)):
            with Cache.connect(url) as client:
                for group in range(10):
                    keys = [f"group{group}:{number}" for number in range(50)]
                    client.get_or_compute_many(keys, dict.fromkeys, ttl=0.01)
        for count in map(setup.scaled, (10_000, 1_000_000)):
            with Cache.connect(url, near=None, report_interval=None, timeout=20) as writer:
                writer.put_many((f"key:{number}", number) for number in range(count))
            yield figure(f"ms with {count:,} keys", statistics.median(seconds_of(report) for _ in range(9)) * 1e3)
