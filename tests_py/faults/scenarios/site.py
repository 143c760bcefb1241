"""Two Django sites share a server through faults that lose nothing. Ours must lose no more than django-redis does."""

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from faults.load import Load
from faults.oracle import STALENESS, Oracle
from faults.report import Report, Settings
from support.topologies import HOST, Node, Sentinels, poll

OURS, THEIRS = "distributed_consistent_cache.contrib.django.Cache", "django_redis.cache.RedisCache"
# Our site's URL, the settings of django-redis, and the faults.
SetUp = Iterator[tuple[str, dict[str, Any], dict[str, Callable[[], None]]]]


@contextlib.contextmanager
def single_server(load: Load) -> SetUp:
    with contextlib.closing(Node('save ""', "appendonly yes")) as server:

        def stall(seconds: float, *methods: str) -> None:
            server.stop()
            for method in methods:
                load.ask(method)
            time.sleep(seconds)
            server.resume()

        def restart() -> None:
            # A clean shutdown, which completes the append-only file.
            server.process.terminate()
            server.process.wait()
            server.start()

        stalls = {f"{seconds} s stall": partial(stall, seconds) for seconds in (0.5, 2)}
        yield (
            server.url,
            {"url": server.url},
            stalls | {"restart": restart, "bulk load": partial(stall, 2, "begin_bulk_load")},
        )


@contextlib.contextmanager
def failover(outage_seconds: float, load: Load) -> SetUp:
    """Without an outage, it is a planned failover. Otherwise the primary dies while both sites write many rows."""
    with Sentinels() as group:

        def fail_over() -> None:
            group.primary.wait_for(group.replica)
            if outage_seconds:
                load.ask("begin_writes")
                time.sleep(3)
                group.primary.kill()
                time.sleep(outage_seconds)
            group.sentinels[0].ask("SENTINEL", "FAILOVER", group.SERVICE)
            poll(group.replica.is_primary, "the promotion")

        options = {
            "CLIENT_CLASS": "django_redis.client.SentinelClient",
            "CONNECTION_FACTORY": "django_redis.pool.SentinelConnectionFactory",
            "SENTINELS": [(HOST, sentinel.port) for sentinel in group.sentinels],
            "SENTINEL_KWARGS": {"password": group.SENTINEL_PASSWORD},
            "PASSWORD": group.PASSWORD,
        }
        yield (
            group.url,
            {"url": f"redis://{group.SERVICE}/{group.DATABASE}", "OPTIONS": options},
            {"failover": fail_over},
        )


def run(set_up: Callable[[Load], Any], settings: Settings) -> Report:
    with Load(settings.seed) as load, set_up(load) as (url, their_settings, faults):
        add = partial(load.add, workload="site:Site", workers=4, rate=1000 if settings.is_long else 100)
        add("ours", url=url, BACKEND=OURS)
        # Its bulk load is a command for each row, in pure Python. On a busy machine, that takes over a minute.
        add("django-redis", BACKEND=THEIRS, hang_seconds=240, **their_settings)
        load.start()
        load.wait_for_calls(100, "the first requests")
        losses = {}
        for name, fault in faults.items():
            load.note(name)
            first = len(load.history.calls)
            fault()
            # Recovery has done its harm by then, if it does any. The calls after it reach nearly every visitor.
            time.sleep(STALENESS)
            load.wait_for_calls(300, "requests after the fault", lambda call: not call.error)
            misses = {(call.client, call.key) for call in load.history.calls[first:] if call.failed and not call.error}
            for kind in ("session", "cookie", "counter"):
                losses[f"{kind}s lost, {name}"] = Counter(client for client, key in misses if key.startswith(kind))
        load.ask("finish")
        report = Report(load, Oracle(load.history.calls))
    for what, counts in losses.items():
        report.figures[what] = dict(counts)
        report.expect(counts["ours"] <= counts["django-redis"], f"more {what}, than with django-redis")
    return report


SCENARIOS = {
    "django-outages": partial(run, single_server),
    "django-failover": partial(run, partial(failover, 0)),
    "django-long-failover": partial(run, partial(failover, 15)),
}
