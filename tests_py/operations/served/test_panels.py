"""With every kind of cache in one real Prometheus, each query of the Grafana dashboard gives the true figure."""

import itertools
import json
import re
import time
import urllib.request
from collections import Counter

import pytest

from operations.served.prometheus import SCRAPE_SECONDS, Prometheus
from operations.served.sites import KINDS, VALUE, WORKERS, Sites, fill
from support.outside import needs
from support.paths import DOCS

pytestmark = [pytest.mark.slow, pytest.mark.timing(alone=True), needs("prometheus"), needs("server")]

DASHBOARD = json.loads((DOCS / "grafana-dashboard.json").read_text(encoding="utf-8"))
WINDOW_SECONDS = 30
# Each worker's calls. Near caches serve most of the hits.
HITS, MISSES, PUTS, REJECTED, REMOVES = 300, 60, 50, 5, 10
# A rate is extrapolated from the first and the last scrape to the ends of its window.
TOLERANCE = 0.12


def make_calls(worker, name):
    for number in range(PUTS - 1):
        worker.put(f"{name} {number}", VALUE if number < 30 else number)
    worker.put(f"{name} hot", 1, 2)

    for _ in range(REJECTED):
        worker.put(f"{name} hot", 0, 1)
    for _ in range(HITS):
        worker.get(f"{name} hot")
    for number in range(MISSES):
        worker.get(f"{name} missing {number}")
    for number in range(REMOVES):
        worker.remove(f"{name} {number}")


def shown(prometheus, instances, at):
    """The value of each series, by its panel's title and its legend."""
    variables = {"$__rate_interval": f"{WINDOW_SECONDS}s", "$job": ".*", "$instance": "|".join(instances)}
    values = {}
    for panel in DASHBOARD["panels"]:
        for target in panel["targets"]:
            query = re.sub(r"\$\w+", lambda name: variables[name[0]], target["expr"])
            for labels, value in prometheus.rows(query, time=at):
                legend = target["legendFormat"].replace("{{", "{").replace("}}", "}").format(**labels)
                values[panel["title"], legend] = value
    return values


def own_stats(site, kind):
    """The statistics of each set of nodes: all workers' in the process, and otherwise the first one's."""
    return [worker.stats() for worker in (site.workers if kind == "in-process" else site.workers[:1])]


def true_counts(before, after, kind):
    """The figures that add up over caches. Only those that a kind of cache has are included."""

    def rate(name):
        return (
            sum(getattr(new, name) - getattr(old, name) for old, new in zip(before, after, strict=True))
            / WINDOW_SECONDS
        )

    calls = WORKERS / WINDOW_SECONDS
    nodes = {"in-process": 3 * WORKERS, "cluster": 3, "fleet": 3}.get(kind, 1)
    counts = {
        ("Gets per second", "gets"): (HITS + MISSES) * calls,
        ("Live nodes", "live"): nodes,
        ("Live nodes", "total"): nodes,
        ("Keys", "keys"): sum(stats.keys for stats in after),
        ("Operations per second", "hits"): HITS * calls,
        ("Operations per second", "misses"): MISSES * calls,
        ("Operations per second", "puts"): PUTS * calls,
        ("Operations per second", "puts rejected"): REJECTED * calls,
        ("Operations per second", "removes"): REMOVES * calls,
        ("Misses by reason", "never_seen"): MISSES * calls,
        ("Evictions and expirations per second", "evictions"): rate("evictions"),
    }
    if kind == "in-process":
        by_kind = sum((Counter(stats.bytes_by_kind) for stats in after), Counter())
        return counts | {
            **{("Memory by kind", name): size for name, size in by_kind.items()},
            ("Gossip", "bytes per second"): rate("gossip_bytes"),
            ("Entries transferred and repaired per second", "transferred"): rate("gossip_items"),
            ("Entries transferred and repaired per second", "repairs"): rate("repairs"),
            ("Entries transferred and repaired per second", "reverse repairs"): rate("fixes"),
        }

    counts["Memory by kind", "all"] = after[0].bytes_used
    counts["Servers by state", "live"] = nodes
    if kind == "fleet":
        counts |= {("Failures tolerated", "servers"): 2, ("Failures tolerated", "zones"): 2}
        counts |= {("Live servers by zone", zone): 1 for zone in "abc"}
    return counts


def repaired_keys(site):
    """The keys that the workers of a fleet have repaired. Each counts its own, and a full fleet can need some."""
    return sum(worker.stats().fleet["mended"] for worker in site.workers)


def true_ratios(stats):
    def total(read):
        return sum(map(read, stats))

    return {
        ("Hit rate", "hit rate"): HITS / (HITS + MISSES),
        ("Replicas per key", "all keys"): total(lambda s: s.keys * s.effective_copies) / total(lambda s: s.keys),
        ("Replicas per key", "keys in use"): min(one.copies_in_use for one in stats),
        ("Memory in use", "in use"): total(lambda s: s.bytes_used) / total(lambda s: s.bytes_max),
    }


def timed_calls(site):
    """Counts the sampled calls by their kind and an upper bound of their seconds, which is at most 25 % too high."""
    timed = Counter()
    for worker in site.workers:
        with worker.serve() as page, urllib.request.urlopen(f"{page.url}api/stats.json", timeout=30) as reply:
            stats = json.load(reply)
        for call, below in stats["latency_below"].items():
            for bound, (lower, upper) in zip(stats["latency_bounds"], itertools.pairwise([0, *below]), strict=True):
                timed[call, bound] += upper - lower
    return timed


def take_panel(values, title):
    return {legend: values.pop((panel, legend)) for panel, legend in list(values) if panel == title}


def assert_true(values, counts, stats, timed):
    """A series that `counts` does not list must be 0."""
    fullness = [node.bytes_used / node.bytes_max for one in stats for node in one.nodes]
    by_node = take_panel(values, "Memory in use by node")
    assert sorted(by_node.values()) == pytest.approx(sorted(fullness), rel=TOLERANCE)

    # A quantile is interpolated within a bucket, whose bounds differ by a factor of 2.5 at most.
    latencies = take_panel(values, "Latency")
    for call in ("get", "put"):
        seconds = sorted(bound for name, bound in timed.elements() if name == call)
        for percent in (50, 99):
            nearby = seconds[len(seconds) * (percent - 10) // 100 : len(seconds) * (percent + 10) // 100 + 1]
            assert nearby[0] / 1.25 / 2.5 <= latencies[f"{call} p{percent}"] <= nearby[-1] * 2.5

    assert values == pytest.approx(dict.fromkeys(values, 0) | counts | true_ratios(stats), rel=TOLERANCE, abs=0.01)


def test_panels_show_the_true_figures_of_each_cache_and_of_all(tmp_path):
    with Sites() as stack:
        sites = {kind: stack.of_kind(kind) for kind in KINDS}
        for site in sites.values():
            fill(site)
            # `rate` extrapolates to the window's start only for buckets above 0. So an earlier slow call would
            # raise the rates of the upper buckets alone, and move the 99th percentile to its own bucket.
            assert timed_calls(site).total() == 0

        with Prometheus(tmp_path, {"all": [port for site in sites.values() for port in site.ports]}) as prometheus:
            before = {kind: own_stats(site, kind) for kind, site in sites.items()}
            repaired_before = repaired_keys(sites["fleet"])
            end = time.time() + WINDOW_SECONDS
            time.sleep(2 * SCRAPE_SECONDS)

            for site in sites.values():
                for number, worker in enumerate(site.workers):
                    make_calls(worker, f"worker {number}")
            assert time.time() < end - 2 * SCRAPE_SECONDS, "the calls took longer than the window"
            time.sleep(end - time.time())
            repairs = (repaired_keys(sites["fleet"]) - repaired_before) / WINDOW_SECONDS
            after = {kind: own_stats(site, kind) for kind, site in sites.items()}

            timed = {kind: timed_calls(site) for kind, site in sites.items()}

            totals = Counter()
            for kind, site in sites.items():
                counts = true_counts(before[kind], after[kind], kind)
                if kind == "fleet":
                    counts["Entries transferred and repaired per second", "repairs"] = repairs
                assert_true(shown(prometheus, site.instances, end), counts, after[kind], timed[kind])
                totals.update(counts)

            all_stats = [stats for kind in KINDS for stats in after[kind]]
            all_timed = sum(timed.values(), Counter())
            assert_true(shown(prometheus, [".*"], end), dict(totals), all_stats, all_timed)

            assert_panels_show_an_outage(prometheus, sites["fleet"])


def assert_panels_show_an_outage(prometheus, fleet):
    fleet.servers[0].kill()
    for number in range(30):
        fleet.workers[0].put(f"missed {number}", number)
    time.sleep(4 * SCRAPE_SECONDS)

    values = shown(prometheus, fleet.instances, time.time())
    missed = fleet.workers[0].gauges().unseen_writes
    assert missed > 0
    assert take_panel(values, "Live nodes") == {"live": 2, "total": 3}
    assert take_panel(values, "Replication lag") == {"nodes down": 1, "unreplicated writes": missed}
    assert take_panel(values, "Servers by state") == {"live": 2, "down": 1, "behind": 0, "cold": 0, "unheard": 0}
    assert take_panel(values, "Failures tolerated") == {"servers": 1, "zones": 1}
    assert take_panel(values, "Live servers by zone") == {"a": 0, "b": 1, "c": 1}
