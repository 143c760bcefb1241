"""What processes publish, and what the report makes of it."""

import json
import os
import re
import time

import pytest

from distributed_consistent_cache import Cache, __version__
from distributed_consistent_cache._report import metrics
from distributed_consistent_cache._report.tables import headline
from operations.report.summaries import close, server_fixture, stored  # noqa: F401 - a fixture
from support import topologies
from support.connecting import open_local
from support.helpers import run_background_ticks
from support.paths import DOCS
from support.topologies import poll

HOSTILE = '<img src=x onerror=alert(1)>"\\\x1b[2J\n\u202e'


def commands(server, name):
    found = re.search(rf"cmdstat_{name}:calls=(\d+)", server.ask("INFO", "commandstats").decode())
    return int(found[1]) if found else 0


def run_publisher(cache):
    """Run background work at a time when a summary is due."""
    run_background_ticks(cache)
    # The fixture's report interval, which starts with the first tick.
    time.sleep(0.1)
    run_background_ticks(cache)


def by_name(groups):
    return {re.sub(r".*<locals>\.|:\d+$", "", group["name"]): group for group in groups}


def test_functions_namespaces_and_keys_are_counted(server, connect, report):
    cache = connect(server.url, report_interval=120, compression=None)
    users = cache.namespace("user:7")

    @cache.memoize(ttl=60)
    def slow(number):
        time.sleep(0.02)
        return bytes(1000)

    for number in range(30):
        slow(number % 3)
    users.put("name", "Ada")
    for key in ("name", "name", "name", "age"):
        users.get(key)
    cache.put("page:1", bytes(50_000))
    for _ in range(50):
        cache.get("page:1")
    close(server, cache)
    found = report(server.url)
    function = by_name(found["functions"])["slow"]
    assert (function["calls"], function["hits"], function["misses_by_cause"]) == (30, 27, {"new_key": 3})
    assert function["compute_seconds"] >= 0.06
    assert function["saved_seconds"] == pytest.approx(9 * function["compute_seconds"])
    assert 3000 < function["bytes_written"] < 3600
    (namespace,) = found["namespaces"]
    assert (namespace["name"], namespace["calls"], namespace["hit_rate"]) == ("user:*", 4, 0.75)
    assert by_name(found["key_groups"])["page:*"]["calls"] == 50
    assert (found["calls"], found["near_hits"] + found["server_hits"]) == (84, 80)
    assert found["hottest_keys"][0] == {"key": "page:1", "reads": 50}
    assert found["largest_keys"][0]["key"] == "page:1"
    assert 50_000 <= found["largest_keys"][0]["bytes"] < 50_100


def test_busy_process_is_sampled_without_bias(server, connect, report):
    cache = connect(server.url, report_interval=120)
    keys = ["often:1", "often:2", "often:3", "seldom:1"]
    cache.put_many(dict.fromkeys(keys, 1))
    for _ in range(50_000):
        for key in keys:
            cache.get(key)
    close(server, cache)
    groups = by_name(report(server.url)["key_groups"])
    assert groups["often:*"]["calls"] == pytest.approx(150_000, rel=0.1)
    assert groups["seldom:*"]["calls"] == pytest.approx(50_000, rel=0.2)


def test_invalidations_are_not_taken_for_other_causes(server, connect, report):
    cache = connect(server.url, report_interval=120, near=None)
    users = cache.namespace("users")
    for _ in range(2):
        for number in range(10):
            users.get_or_compute(str(number), int, ttl=60)
            cache.get_or_compute(f"tagged:{number}", int, ttl=60, tags=["all"])
            cache.get(f"absent:{number}")
        users.clear()
        cache.clear_tag("all")
        time.sleep(0.05)
    close(server, cache)
    causes = {name: group["misses_by_cause"] for name, group in by_name(report(server.url)["key_groups"]).items()}
    half = {"new_key": 10, "invalidated": 10}
    assert causes == {"namespace users": half, "tagged:*": half, "absent:*": {"never_stored": 20}}


@pytest.mark.parametrize("near", ["1MiB", None])
def test_repeated_misses_of_one_absent_key_are_reported_as_never_stored(near, server, connect, report):
    cache = connect(server.url, report_interval=120, near=near)
    for _ in range(60):
        cache.get("absent:1")
    close(server, cache)

    assert report(server.url)["misses_by_cause"] == {"never_stored": 60}


@pytest.mark.parametrize(("keys", "is_finding"), [(1, False), (60, True)])
def test_misses_before_the_first_write_are_a_finding_only_for_many_keys(keys, is_finding, server, connect, report):
    cache = connect(server.url, report_interval=120)
    rows = [f"row:{number % keys}" for number in range(60)]
    for row in rows:
        cache.get(row)
    cache.put_many(dict.fromkeys(rows, 1))
    close(server, cache)

    kinds = [finding["kind"] for finding in report(server.url)["findings"]]
    assert ("keys_not_reused" in kinds) == is_finding


@pytest.mark.timing
def test_summary_expires_is_no_entry_and_is_not_repeated_while_idle(server, connect):
    cache = connect(server.url, staleness=0.1)
    run_publisher(cache)
    assert stored(server) == []
    cache.put("key", 1)
    poll(lambda: stored(server), "a summary")
    name = server.ask("KEYS", "*~report:*")[0]
    poll(lambda: 0 < server.ask("TTL", name) <= 240, "its TTL")
    assert (list(cache), len(cache), cache.stats().puts) == (["key"], 1, 1)
    published = commands(server, "pexpire")
    run_publisher(cache)
    assert commands(server, "pexpire") == published


def test_summary_is_published_again_when_a_full_server_evicts_it(start_server, connect):
    server = start_server("--maxmemory", "4mb")
    cache = connect(server.url, staleness=0.1, compression=None)
    for number in range(100):
        cache.put(str(number), bytes(50_000))
    poll(lambda: stored(server) and cache.servers()[0].bytes_used > 3 << 20, "a summary")
    run_publisher(cache)
    server.ask("DEL", *server.ask("KEYS", "*~report:*"))
    poll(lambda: stored(server), "the summary again")


def test_report_covers_only_the_time_since_its_first_process_started(server, connect, report):
    cache = connect(server.url, report_interval=120)
    cache.get("key")
    close(server, cache)

    names = server.ask("KEYS", "*~report:*")
    summary = json.loads(stored(server)[0])
    started_ms = summary["time_ms"] - 5000
    server.ask("DEL", *names)
    server.ask("HSET", names[0], "worker", json.dumps(summary | {"started_ms": started_ms}))

    found = report(server.url)
    assert found["window_seconds"] == pytest.approx(found["time"] - started_ms / 1000, abs=0.01)


def test_report_on_a_new_cache_covers_no_time_before_it_was_opened(server, connect, report):
    opened = time.time()
    cache = connect(server.url, report_interval=120)
    cache.get("key")
    close(server, cache)

    found = report(server.url)

    # The clients only estimate the server's clock. Without a start time, the report covers at least 120 seconds.
    assert found["window_seconds"] <= found["time"] - opened + 10


def test_report_without_a_process_names_no_time(server, connect, report):
    connect(server.url, report_interval=None).put("key", 1)

    assert headline(report(server.url)).endswith('", no active process')


def test_publishing_can_be_turned_off(server, connect, report):
    cache = connect(server.url, report_interval=None, staleness=0.1)
    cache.put("key", 1)
    run_publisher(cache)
    cache.close()
    assert [finding["kind"] for finding in report(server.url)["findings"]] == ["no_summaries"]


@pytest.mark.parametrize("interval", [0, -1, 121, "10s", float("nan")])
def test_invalid_interval_is_refused(server, interval):
    with pytest.raises((ValueError, TypeError), match="report_interval"):
        Cache.connect(server.url, report_interval=interval)


def test_no_key_text_is_published_if_that_is_asked(server, connect, report):
    cache = connect(server.url, report_interval=120, report_keys=False)

    class Account:
        def __cache_key__(self):
            return "secret"

        def balance(self, whose):
            return 1

    cache.memoize(Account().balance, ttl=60)("secret")
    cache.namespace("secret").get_or_compute("secret", int, ttl=60)
    for key in ("secret:secret", "secret.secret(1)", "secret"):
        cache.get_or_compute(key, int, ttl=60)
    close(server, cache)
    assert b"secret" not in b"".join(stored(server))
    found = report(server.url)
    assert (list(by_name(found["functions"])), found["calls"], len(found["hottest_keys"])) == (
        ["Account.balance"],
        5,
        5,
    )


def test_summary_and_labels_are_bounded(server, connect, report):
    cache = connect(server.url, report_interval=120)
    for number in range(150):
        cache.namespace(f"{'n' * 200 * (number % 2)}tenant{number}").get_or_compute("key", int, ttl=60)
    cache.get_many([f"{'p' * 100}{chr(0x4E00 + number)}:{'k' * 500}" for number in range(3000)])
    close(server, cache)
    assert max(map(len, stored(server))) < 64 * 1024
    found = report(server.url)
    assert found["calls"] >= 3150
    assert metrics.as_metrics(found).count("\ndcc_report_namespace_calls{") <= metrics.GROUPS_MAX


def test_keys_that_were_read_once_are_not_hot(server, connect, report):
    cache = connect(server.url, report_interval=120)
    keys = [f"row:{number}" for number in range(3000)]
    cache.put_many(dict.fromkeys(keys, 1))
    for key in keys:
        cache.get(key)
    close(server, cache)
    assert {row["reads"] for row in report(server.url)["hottest_keys"]} == {1}


def test_hostile_text_is_escaped(server, connect, report, dccache):
    cache = connect(server.url, prefix=f"{HOSTILE}:", report_interval=120)
    cache.namespace(HOSTILE).get_or_compute(HOSTILE, int, ttl=60)
    for _ in range(10):
        cache.get(f"{HOSTILE}:1")
    close(server, cache)
    text = dccache("report", "--server", server.url)
    assert "\\x1b[2J\\n\\u202e" in text
    assert text.isascii()
    assert "\x1b" not in text
    found = report(server.url)
    assert found["hottest_keys"][0]["key"] == f"{HOSTILE}:1"
    exposed = metrics.as_metrics(found)
    label = r'\w+="(\\[\\"]|[^\\"])*"'
    assert all(re.fullmatch(rf"# .*|\w+\{{{label}(,{label})*\}} [\d.e-]+", line) for line in exposed.splitlines())
    assert r'namespace="<img src=x onerror=alert(*)>\"\\\\x1b[*\\n\\u202e"' in exposed


def test_malformed_summaries_are_skipped_and_counted(server, connect, report, dccache):
    cache = connect(server.url, report_interval=120)
    cache.get("key:1")
    close(server, cache)
    (good,), (name,) = stored(server), server.ask("KEYS", "*~report:*")
    bad = [b"", b"\xff", b"[]", b"null", b"[" * 100_000, b"\x80\x04K\x01.", good[:-1], b" " * 600_000 + good]
    bad += [
        good.replace(*change)
        for change in [
            (b'"format":1', b'"format":2'),
            (b'"pending":0', b'"pending":-1'),
            (b'"version":"', b'"version":"<b>'),
            (b'"pid":', b'"pid":-'),
            (b'"pending":0', b'"pending":' + b"9" * 400),
            (b'"max":0.0', b'"max":NaN'),
            (b'"max":0.0', b'"max":' + b"9" * 400),
            (b'"never_seen":1', b'"never_seen":"1"'),
            (b'"prefix":"key:"', b'"prefix":["key:"]'),
            (b'"keys":[[', b'"keys":[[0,'),
        ]
    ]
    for number, text in enumerate(bad):
        server.ask("HSET", name, number, text)
    found = report(server.url)
    assert (found["malformed_summaries"], found["processes"], found["calls"]) == (len(bad), 1, 1)
    assert f"Malformed summaries were skipped: {len(bad)}" in dccache("report", "--server", server.url)


def test_each_worker_is_listed_with_its_version_and_mixed_releases_are_a_finding(server, connect, report, dccache):
    cache = connect(server.url, report_interval=120)
    cache.get("key:1")
    close(server, cache)
    found = report(server.url)
    assert [(worker["version"], worker["pid"]) for worker in found["workers"]] == [(__version__, os.getpid())]
    assert "mixed_releases" not in [finding["kind"] for finding in found["findings"]]
    (summary,), (name,) = stored(server), server.ask("KEYS", "*~report:*")
    later = summary.replace(f'"version":"{__version__}"'.encode(), b'"version":"99.0.0"')
    server.ask("HSET", name, "other", later, *(word for number in range(40) for word in (number, summary)))
    found = report(server.url)
    assert [(one["version"], one["processes"]) for one in found["releases"]] == [(__version__, 41), ("99.0.0", 1)]
    assert found["findings"][0]["kind"] == "mixed_releases"
    assert re.search(
        rf"Workers \(32 of 42\)\n.*\n.*\n99\.0\.0 +{os.getpid()} ", dccache("report", "--server", server.url)
    )


def test_report_on_200_processes_scans_no_keys(server, connect, report):
    cache = connect(server.url, report_interval=120)
    cache.get_many([f"key:{number}" for number in range(100)])
    close(server, cache)
    (summary,), (name,) = stored(server), server.ask("KEYS", "*~report:*")
    server.ask("HSET", name, *(word for number in range(199) for word in (number, summary)))
    server.ask("CONFIG", "RESETSTAT")
    found = report(server.url, "--prefix", "shop:")
    assert (found["processes"], found["calls"]) == (200, 20_000)
    assert [commands(server, name) for name in ("scan", "keys", "hset", "set")] == [0, 0, 0, 0]


def test_caches_are_listed_without_a_prefix(server, connect, report, dccache, monkeypatch):
    monkeypatch.setattr("distributed_consistent_cache._cli.report._SEARCH_SECONDS", 0)
    assert "Found no cache" in dccache("report", "--server", server.url, code=1)
    connect(server.url).put("~ledger", 1)
    assert report(server.url)["caches"] == ["shop:"]
    connect(server.url, prefix="my blog:")
    assert report(server.url) == {"caches": ["my blog:", "shop:"]}
    assert "--prefix 'my blog:'" in dccache("report", "--server", server.url)
    assert "other:" in dccache("report", "--server", server.url, "--prefix", "other:", "--json", code=1)


def test_unreachable_server_is_an_error(dccache, socket_folder):
    output = dccache("report", "--server", f"unix://{socket_folder}/none", "--json", code=1)
    assert f"{socket_folder}/none" in json.loads(output)["error"]


@pytest.mark.parametrize("kind", ["acl", "fleet", "cluster", "sentinel"])
def test_every_topology_is_reported_from_its_url(kind, request, start_server, connect, report):
    if kind == "acl":
        manual = (DOCS / "servers.md").read_text(encoding="utf-8")
        server = start_server()
        server.ask("ACL", "SETUSER", *re.search(r"^user (app .*)", manual, re.MULTILINE)[1].split())
        url, primaries = f"{server.url}?username=app&password=change-me", 1
    elif kind == "fleet":
        url, primaries = ",".join(start_server().url for _ in range(3)), 3
    else:
        # A shared one may have the prefixes of other tests, and the report would then only list them.
        topology = topologies.Cluster(has_replica=True) if kind == "cluster" else topologies.Sentinels()
        request.addfinalizer(topology.close)
        url, primaries = topology.url, len(topology.primaries)
    for _ in range(2):
        cache = connect(url, staleness=0.2)
        cache.put("key:1", bytes(100))
        assert 100 < cache.explain("key:1").owners[0].value_bytes < 130
        cache.get("key:1")
    url = url.split(",")[0] if kind == "fleet" else url
    poll(lambda: report(url, "--prefix", "shop:")["calls"] == 2, "both summaries")
    found = report(url)
    assert (found["prefix"], found["processes"], len(found["servers"])) == ("shop:", 2, primaries)
    assert {server["evictions"] for server in found["servers"]} == {0}
    assert sum(server["replicas"] for server in found["servers"]) == (kind in ("cluster", "sentinel"))


def test_server_evictions_are_in_status_and_metrics(start_server, connect, dccache):
    server = start_server("--maxmemory", "4mb")
    cache = connect(server.url, near=None, compression=None, report_interval=None)
    for number in range(100):
        cache.put(str(number), bytes(50_000))
    # Without a limit, the count stays as it is.
    server.ask("CONFIG", "SET", "maxmemory", 0)
    evicted = int(re.search(rb"evicted_keys:(\d+)", server.ask("INFO", "stats"))[1])
    assert evicted > 20
    assert cache.stats().evictions == cache.servers()[0].evictions == evicted
    assert re.search(rf"^dcc_evictions_total\S* {evicted}$", cache.metrics(), re.MULTILINE)
    assert f"{evicted} evictions" in dccache("status", "--url", cache.serve().url)
    cache.close()
    server.ask("DEL", "shop:~ledger")
    status = dccache("fleet", "status", "--server", server.url, "--prefix", "shop:", "--json")
    assert json.loads(status)["servers"][0]["evictions"] == evicted


def test_local_cache_is_reported_by_its_name(report, dccache):
    name = f"reported-{os.getpid()}"
    assert "dccache local list" in dccache("report", "--server", f"local://{name}", "--json", code=1)
    with open_local(name, report_interval=0.1, staleness=0.2) as cache:
        cache.get("key")
        poll(lambda: report(f"local://{name}")["calls"] == 1, "the summary")


def test_process_publishes_at_its_exit(server, run_program, report):
    run_program(
        "from distributed_consistent_cache import Cache\n"
        f"cache = Cache.connect({server.url!r}, timeout=20); cache.get('a')"
    )
    poll(lambda: report(server.url)["calls"] == 1, "the summary")


def test_short_forked_worker_publishes_its_summary(server, report, run_program):
    run_program(f"""
        import multiprocessing
        from support.connecting import open_cache

        cache = open_cache({server.url!r}, prefix="shop:", unsigned=True, report_interval=120)
        for _ in range(10):
            worker = multiprocessing.get_context("fork").Process(target=cache.get, args=["page:1"])
            worker.start()
            worker.join()
    """)
    poll(lambda: len(stored(server)) == 10, "the summaries of the workers")
    assert report(server.url)["calls"] == 10
