"""The metrics say what `stats()` says, in text that Prometheus takes."""

import re
import subprocess
import time
import urllib.parse
import urllib.request
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from distributed_consistent_cache import Cache, ClosedError
from operations.served.prometheus import Prometheus
from support import servers
from support.connecting import Connect
from support.helpers import wait_until
from support.outside import needs
from support.paths import DOCS

SAMPLE = re.compile(r"^([a-z_]+)(?:\{([^}]*)\})? (\S+)$")


def samples(text: str) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    """Every sample of a text, by its name and labels."""
    found = {}
    for line in text.splitlines():
        if line.startswith("#"):
            continue
        match = SAMPLE.match(line)
        assert match, line
        name, labels, value = match.groups()
        pairs = tuple(tuple(pair.split("=")) for pair in (labels or "").replace('"', "").split(",") if pair)
        assert (name, pairs) not in found, f"{line} is said twice"
        found[name, pairs] = float(value)  # type: ignore[index]
    return found  # type: ignore[return-value]


@pytest.fixture
def cache() -> Iterator[Cache]:
    """A cache in which everything has happened: hits, misses for many reasons, evictions, a node that is down."""
    with Cache(4, 2, "16KiB", gossip_interval=None) as cache:
        for number in range(400):
            cache.put(f"key {number}", bytes(100), 1)
        cache.put("large", "the same again " * 200)
        cache.put("key 1", b"old", 0)
        cache.put("short", 1, ttl=0.01)
        cache.remove("key 399")
        wait_until(lambda: "short" not in cache)
        for key in ("key 399", "never", "short", *(f"key {number}" for number in range(400))):
            cache.get(key)
        cache.gossip()
        cache.fail_node(2)
        yield cache


def test_the_metrics_are_those_of_stats(cache: Cache) -> None:
    said, stats = samples(cache.metrics()), cache.stats()
    for node in stats.nodes:
        labels = (("node", str(node.id)),)
        for name in (
            "hits", "unanswered", "puts", "puts_refused", "removes", "removes_refused", "evictions", "expired",
            "repairs", "fixes", "lock_waits",
        ):  # fmt: skip
            assert said[f"dcc_{name}_total", labels] == getattr(node, name), name
        assert said["dcc_evicted_bytes_total", labels] == node.evicted_bytes
        assert said["dcc_node_live", labels] == node.live
        assert said["dcc_capacity_bytes", labels] == node.bytes_max
        for name in ("entries", "markers", "unsynced_partitions"):
            assert said[f"dcc_{name}", labels] == getattr(node, name), name
        for reason, count in node.misses_by_reason.items():
            assert said["dcc_misses_total", (*labels, ("reason", reason))] == count, reason
        for kind, count in node.bytes_by_kind.items():
            assert said["dcc_used_bytes", (*labels, ("kind", kind))] == count, kind
    for name in ("gossip_rounds", "gossip_items", "gossip_bytes"):
        assert said[f"dcc_{name}_total", ()] == getattr(stats, name), name
    for name in ("tried", "packed", "corrupt", "refused"):
        assert said[f"dcc_values_{name}_total", ()] == getattr(stats.values, name), name
    assert said["dcc_values_in_bytes_total", ()] == stats.values.bytes_in > said["dcc_values_out_bytes_total", ()]
    assert said["dcc_values_out_bytes_total", ()] == stats.values.bytes_out > 0
    assert said["dcc_nodes", ()] == 4
    assert said["dcc_live_nodes", ()] == 3
    assert said["dcc_replicas", ()] == 2
    assert said["dcc_keys", ()] == stats.keys > 0
    assert said["dcc_copies", ()] / said["dcc_keys", ()] == pytest.approx(stats.effective_copies)
    assert said["dcc_unseen_writes", ()] == stats.unseen_writes
    assert sum(value for (name, _), value in said.items() if name == "dcc_misses_total") == stats.misses > 0


def test_latency_histogram_is_cumulative_and_ends_with_the_total(cache: Cache) -> None:
    for number in range(5000):
        cache.get(f"key {number % 500}")
    said, latency = samples(cache.metrics()), cache.stats().latency["get"]
    label = ("call", "get")
    buckets = [
        (float(dict(labels)["le"]), value)
        for (name, labels), value in said.items()
        if name == "dcc_call_duration_seconds_bucket" and label in labels
    ]
    assert buckets == sorted(buckets)
    assert [count for _, count in buckets] == sorted(count for _, count in buckets)
    assert buckets[-1] == (float("inf"), latency.count)
    assert said["dcc_call_duration_seconds_count", (label,)] == latency.count > 0
    assert said["dcc_call_duration_seconds_sum", (label,)] == pytest.approx(latency.mean * latency.count, rel=0.01)
    # Half of the calls are below the first bound that is above the median.
    at_median = next(count for bound, count in buckets if bound >= latency.p50)
    assert at_median >= latency.count * 0.49


def test_openmetrics_text_is_complete_and_described(cache: Cache) -> None:
    text = cache.metrics()
    assert text.endswith("# EOF\n")
    described = set(re.findall(r"^# HELP (\S+) .", text, re.MULTILINE))
    typed = dict(re.findall(r"^# TYPE (\S+) (\w+)$", text, re.MULTILINE))
    assert described == set(typed)
    for name, _ in samples(text):
        family = next(end for end in (name, *(name.removesuffix(s) for s in ENDINGS)) if end in typed)
        assert family.startswith("dcc_")
        assert name.endswith("_total") == (typed[family] == "counter"), name
    for family, unit in re.findall(r"^# UNIT (\S+) (\w+)$", text, re.MULTILINE):
        assert family.endswith(f"_{unit}")


ENDINGS = ("_total", "_info", "_bucket", "_sum", "_count")


@pytest.mark.timing(alone=True)
def test_gauges_that_scan_keys_are_refreshed_at_most_once_a_second() -> None:
    with Cache(3, 1) as cache:
        counted: list[float] = []
        for number in range(5):
            cache.put(f"key {number}", number)
            counted.append(samples(cache.metrics())["dcc_keys", ()])
        assert counted == [1] * 5, "the first time, and not again so soon"
        time.sleep(1.05)
        said = samples(cache.metrics())
        assert (said["dcc_keys", ()], said["dcc_counted_ago_seconds", ()]) == (5, 0)


def test_a_closed_cache_has_no_metrics() -> None:
    cache = Cache()
    cache.close()
    with pytest.raises(ClosedError):
        cache.metrics()


def get(url: str, **headers: str) -> str:
    with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=10) as answer:
        return answer.read().decode()  # type: ignore[no-any-return]


@needs("promtool")
def test_promtool_accepts_the_metrics(cache: Cache) -> None:
    with cache.serve() as server:
        text = get(server.url + "metrics", Accept="text/plain")
    checked = subprocess.run(
        ["promtool", "check", "metrics"], input=text, capture_output=True, text=True, timeout=60, check=False
    )
    assert (checked.returncode, checked.stdout, checked.stderr) == (0, "", "")


def families(text: str) -> set[str]:
    return {name for name, _ in samples(text)}


def test_prometheus_and_openmetrics_formats_have_the_same_samples(cache: Cache) -> None:
    with cache.serve() as server:
        old = get(server.url + "metrics")
        new = get(server.url + "metrics", Accept="application/openmetrics-text; version=1.0.0, text/plain;q=0.5")
    assert "# EOF" not in old
    assert "# UNIT" not in old
    assert new.endswith("# EOF\n")
    older, newer = samples(old), samples(new)
    assert older.keys() == newer.keys()
    assert {name for name in older if older[name] != newer[name]} <= {("dcc_counted_ago_seconds", ())}
    for name in families(old):
        if name.endswith("_total"):
            assert f"# TYPE {name} counter\n" in old


def promtool(*arguments: str | Path) -> None:
    checked = subprocess.run(["promtool", *arguments], capture_output=True, text=True, timeout=60, check=False)
    assert checked.returncode == 0, checked.stdout + checked.stderr


@needs("promtool")
def test_the_alert_rules_are_sound() -> None:
    promtool("check", "rules", DOCS / "prometheus-alerts.yml")


@needs("promtool")
def test_alerts_fire_under_their_conditions() -> None:
    promtool("test", "rules", DOCS / "prometheus-alerts.test.yml")


def test_grafana_dashboard_and_alerts_use_only_existing_metrics(cache: Cache, connect: Connect) -> None:
    urls = [f"{server.url}?zone={zone}" for server, zone in zip(servers.three(), "abc", strict=True)]
    fleet = connect(urls, prefix=f"{uuid.uuid4().hex}:")
    # The repair service exports the last one.
    known = families(cache.metrics()) | families(fleet.metrics()) | {"dcc_repair_waiting"}

    alerts = (DOCS / "prometheus-alerts.yml").read_text(encoding="utf-8")
    dashboard = (DOCS / "grafana-dashboard.json").read_text(encoding="utf-8")
    named = set(re.findall(r"(?<![\w:])dcc_[a-z_]+", alerts + dashboard))
    assert len(named) > 30
    assert named <= known


@pytest.mark.slow
@needs("prometheus")
def test_a_real_prometheus_scrapes_a_running_cache(cache: Cache, tmp_path: Path) -> None:
    with cache.serve() as server, Prometheus(tmp_path, {"cache": [server.port]}) as prometheus:
        assert prometheus.values("sum(dcc_misses_total)") == [cache.stats().misses]
        assert prometheus.values("count(dcc_node_live == 0)") == [1]

        # Prometheus may list a counter with or without its `_total`.
        metadata = prometheus.ask("metadata")
        (hits,) = metadata.get("dcc_hits") or metadata["dcc_hits_total"]
        assert hits["type"] == "counter"
        assert metadata["dcc_call_duration_seconds"][0]["type"] == "histogram"
