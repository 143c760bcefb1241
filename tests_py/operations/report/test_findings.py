"""A problem that is planted in an application with four workers is the first finding of the report."""

import subprocess
import sys
from pathlib import Path

import pytest

from support.topologies import poll


@pytest.fixture
def run_application(start_server, report, tmp_path):
    """Return the report on the running application, once it includes this many calls of all four workers."""

    def run(problem, calls, *server_options):
        url = start_server(*server_options).url
        command = [sys.executable, Path(__file__).with_name("application.py"), url, problem]
        with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as application:
            assert [application.stdout.readline() for _ in range(4)] == [b"served\n"] * 4
            reports = []

            def is_complete():
                reports.append(report(url))
                return reports[-1]["processes"] == 4 and reports[-1]["calls"] >= calls

            poll(is_complete, "the summaries of all workers")
            return reports[-1]

    return run


def test_report_finds_too_little_memory(run_application):
    report = run_application("too_little_memory", 1200, "--maxmemory", "6mb")
    first = report["findings"][0]
    assert first["kind"] == "evictions"
    assert "their TTL is 1 h" in first["text"]
    assert "application.product" in first["text"]
    assert first["action"].startswith("Raise maxmemory (now 6.0 MiB)")
    assert next(iter(report["misses_by_cause"])) == "evicted"
    assert report["servers"][0]["evictions"] > 300


def test_report_finds_a_key_that_contains_the_time(run_application):
    report = run_application("time_in_key", 1150)
    (finding,) = report["findings"]
    assert finding["kind"] == "time_in_key"
    assert "100.0 % of the calls for application.offers" in finding["text"]


def test_report_finds_a_method_of_short_lived_instances(run_application):
    (finding,) = run_application("new_instances", 1150)["findings"]
    assert finding["kind"] == "keys_not_reused"
    assert "__cache_key__" in finding["action"]


def test_report_finds_a_result_that_cannot_be_pickled(run_application):
    first = run_application("unpicklable_result", 1150)["findings"][0]
    assert first["kind"] == "never_stored"
    assert "application.handler miss because the computed result is not stored" in first["text"]


def test_report_finds_a_ttl_shorter_than_the_interval_between_calls(run_application):
    report = run_application("short_ttl", 930)
    assert report["findings"][0]["kind"] == "ttl_too_short"
    assert "application.stock" in report["findings"][0]["text"]
    (stock,) = [function for function in report["functions"] if function["name"] == "application.stock"]
    assert 0 < stock["timings"]["expired"]["ttl"] <= 0.05 < stock["timings"]["expired"]["typical"]


def test_report_finds_a_missing_invalidation(run_application):
    report = run_application("missing_invalidation", 1190)
    assert report["findings"][0]["kind"] == "missing_invalidation"
    assert "application.price" in report["findings"][0]["text"]
    assert report["mismatches"] == 4


def test_healthy_application_has_no_finding(run_application):
    report = run_application("healthy", 2700)
    assert report["findings"] == []
    assert report["hit_rate"] > 0.9


def test_report_names_the_dependency_that_invalidates_a_result(server, connect, report, dccache):
    cache = connect(server.url)
    price = cache.memoize(ttl=60)(abs)

    @cache.memoize(ttl=60)
    def page(product):
        return price(product)

    for _ in range(101):
        page(1), price.invalidate(1)

    def dependencies():
        return {name: count for one in report(server.url)["functions"] for name, count in one["invalidated_by"].items()}

    poll(lambda: dependencies() == {"builtins.abs": 100}, "the summary")
    assert any("most often through builtins.abs" in finding["text"] for finding in report(server.url)["findings"])
    assert "Invalidated through a dependency" in dccache("report", "--server", server.url)
