"""Several Django processes share healthy servers. They must get only results that one plain Redis server could give."""

import contextlib
import time
from collections import Counter
from functools import partial
from typing import NamedTuple

from faults.linearizability import Operation, violations
from faults.load import Load
from faults.proxy import Proxy
from faults.report import PROBLEMS_SHOWN, Findings, Settings
from faults.scenarios.site import OURS, THEIRS
from support.topologies import HOST, Cluster, Node

CLIENTS = 4
# The reply to a distant client takes this much longer.
LATENCY_SECONDS = 0.002


class Variation(NamedTuple):
    # The share of calls that clear the cache.
    clears: float = 0.0
    is_full: bool = False
    has_distant_client: bool = False
    is_cluster: bool = False
    # django-redis, with no allowance. It shows that the check accepts what Redis does.
    is_control: bool = False


def run(variation: Variation, settings: Settings) -> Findings:
    with contextlib.ExitStack() as stack:
        if variation.is_cluster:
            servers = stack.enter_context(Cluster())
        else:
            memory = "4mb" if variation.is_full else "256mb"
            servers = stack.enter_context(
                contextlib.closing(Node(f"maxmemory {memory}", "maxmemory-policy allkeys-lru"))
            )

        urls = [servers.url] * CLIENTS
        if variation.has_distant_client:
            urls[0] = f"redis://{HOST}:{stack.enter_context(Proxy(servers.port, latency=LATENCY_SECONDS)).port}"

        load = stack.enter_context(Load(settings.seed))
        history = record(load, urls, variation, settings)
        findings = judge(history, sum(load.ask("raised")), variation)
        findings.output = load.output

        if variation.is_full:
            findings.expect(b"evicted_keys:0" not in servers.ask("INFO", "stats"), "the server evicted nothing")
    return findings


def record(load: Load, urls: list[str], variation: Variation, settings: Settings) -> list[Operation]:
    # These clients write so often that the near cache, which they check, would pause.
    alias = {"BACKEND": THEIRS} if variation.is_control else {"BACKEND": OURS, "OPTIONS": {"near_adaptive": False}}
    add = partial(load.add, workload="django_calls:DjangoCalls", workers=1, rate=2000, **alias)
    for number, url in enumerate(urls):
        options = {"clears": variation.clears, "fills": variation.is_full, "is_strict": variation.is_control}
        add(f"client-{number}", url=url, number=number, **options)

    # A clear takes as long as a hundred other calls.
    calls = (2_000 if variation.clears else 10_000) * (10 if settings.is_long else 1)
    load.start()
    while sum(load.ask("count")) < calls:
        time.sleep(0.1)

    load.ask("finish")
    return [Operation(*fields) for history in load.ask("history") for fields in history]


def judge(history: list[Operation], raised: int, variation: Variation) -> Findings:
    found = violations(history, may_evict=variation.is_full)
    updates = Counter(
        (call.key, call.argument) for call in history if call.name == "set" and call.key.startswith("row:")
    )
    findings = Findings(
        {
            "calls": dict(Counter(call.name for call in history)),
            "keys with a violation": len(found),
            "increments that raised": raised,
            "updates under a lock": updates.total(),
        }
    )
    findings.problems += map(str, found[:PROBLEMS_SHOWN])
    findings.expect(raised == 0, f"{raised} increments raised")
    findings.expect(updates, "no client got a lock")

    # On Redis too, a clear or an eviction releases locks and resets rows.
    if not (variation.clears or variation.is_full):
        lost = updates.total() - len(updates)
        findings.expect(lost == 0, f"{lost} updates under a lock were lost")
    return findings


SCENARIOS = {
    "like-redis": partial(run, Variation()),
    "like-redis-clears": partial(run, Variation(clears=0.02)),
    "like-redis-full": partial(run, Variation(is_full=True)),
    "like-redis-distant": partial(run, Variation(has_distant_client=True)),
    "like-redis-cluster": partial(run, Variation(clears=0.02, is_cluster=True)),
    "like-redis-control": partial(run, Variation(clears=0.02, is_control=True)),
}
