"""`fleet zones` and `fleet replicas`, and zones in the other commands, on real servers."""

import json
import re
import sys
from pathlib import Path

import pytest

from distributed_consistent_cache._cli import loopback
from distributed_consistent_cache._report.build import read_report
from distributed_consistent_cache._report.metrics import as_metrics
from distributed_consistent_cache._report.page import as_parts
from support import servers
from support.connecting import open_local, wait_until_live
from support.in_process import dccache
from support.manual import commands
from support.zones import ZonedServers, wait_until_down

KEYS = [f"key:{number}" for number in range(100)]


def run(fleet, *arguments):
    done = dccache("fleet", *arguments, "--server", fleet.plain_urls[0])
    assert (
        "--json" in arguments or max(map(len, (done.stdout + done.stderr).splitlines())) <= 80 or done.returncode == 2
    )
    return done


def status(fleet):
    return json.loads(run(fleet, "status", "--json").stdout)


def words(text):
    return " ".join(text.split())


def record(fleet):
    return fleet.servers[0].ask("GET", "dcc:~ring")


@pytest.fixture
def fill(connect):
    def fill(urls, **options):
        cache = connect(urls, **options)
        wait_until_live(cache)
        cache.put_many(dict.fromkeys(KEYS, 1))
        return cache

    return fill


def test_status_report_and_metrics_show_zones_and_what_may_fail(start_server, fill):
    fleet = ZonedServers(start_server, "aabbcc")
    cache = fill(fleet.urls, replicas=3)
    assert run(fleet, "status").stdout.splitlines()[:2] == [
        "6 servers in 3 zones, 3 replicas of each entry; all live",
        "May fail without losing keys: any 2 servers, or any 2 zones",
    ]

    fleet.kill("b")
    wait_until_down(cache, 2)

    text = run(fleet, "status").stdout
    assert "May fail without losing keys: any 1 server, or any 1 zone" in text
    assert "a 0, 1 2 of 2 b 2, 3 0 of 2 c 4, 5 2 of 2" in words(text)
    fields = status(fleet)
    assert (fields["servers_may_fail"], fields["zones_may_fail"]) == (1, 1)
    assert [server["zone"] for server in fields["servers"]] == fleet.zones

    text = words(dccache("report", "--server", fleet.plain_urls[0], "--prefix", "dcc:").stdout)
    assert "May fail 1 server (or 1 zone, without losing keys)" in text
    assert "a 2 of 2 b 0 of 2 c 2 of 2" in text
    report = read_report(cache)
    assert '<th scope="row">b</th><td data-label="live servers">0 of 2</td>' in as_parts(report)["main"]
    metrics = as_metrics(report)
    assert 'dcc_report_zones_may_fail{prefix="dcc:"} 1\n' in metrics
    assert re.findall(r'dcc_report_server_zone\{.*zone="(\w)"\} 1', metrics) == fleet.zones

    with cache.serve() as served:
        text = dccache("status", "--server", served.url).stdout
    assert "any 1 server, or any 1 zone" in text
    assert re.search(r"^2 +down +b ", text, re.MULTILINE)


@pytest.mark.parametrize(
    ("zones", "replicas", "tolerance"),
    [(None, 2, "any 1 server"), (None, 1, "no server"), ("aa", 2, "any 1 server, but no whole zone")],
)
def test_status_says_what_may_fail_in_a_fleet_that_survives_no_zone(zones, replicas, tolerance, start_server, fill):
    fleet = ZonedServers(start_server, zones or "ab")
    fill(fleet.urls if zones else fleet.plain_urls, replicas=replicas)

    assert run(fleet, "status").stdout.splitlines()[1] == f"May fail without losing keys: {tolerance}"


def test_an_uneven_change_shows_the_loads_and_changes_nothing(start_server, fill):
    fleet = ZonedServers(start_server, "abbb")
    fill(fleet.plain_urls, replicas=2)
    labels = ["0=a", "1=b", "2=b", "3=b"]
    before = record(fleet)

    refused = run(fleet, "zones", *labels)
    assert refused.returncode == 1
    assert "0 a 100.0 % 2.00" in words(refused.stdout)
    assert "Server 0 would hold 2.00 times the mean load" in words(refused.stderr)
    assert "--force" in refused.stderr

    fields = json.loads(run(fleet, "zones", *labels, "--json").stdout)
    assert ("--force" in fields["error"], fields["servers"][0]["load"]) == (True, 2)

    for flags in ([], ["--force"]):
        tried = run(fleet, "zones", *labels, "--dry-run", *flags)
        assert (tried.returncode, tried.stdout.startswith(refused.stdout)) == (0, True)
    assert record(fleet) == before


def test_the_plan_warns_of_a_dead_server_and_of_too_little_memory(start_server, fill):
    fleet = ZonedServers(start_server, "abc", "--maxmemory", "16mb")
    cache = fill(fleet.urls, replicas=1, compression=None)
    assert json.loads(run(fleet, "replicas", "3", "--dry-run", "--json").stdout)["warnings"] == []

    cache.put_many(dict.fromkeys(KEYS, bytes(200_000)))
    fleet.kill("c")

    text = words(run(fleet, "replicas", "3", "--dry-run").stdout)
    assert "Warning: server 2 is down" in text
    assert re.search(r"Warning: server 0 would need about \S+ MiB and has 16.0 MiB", text)


def test_check_warns_of_a_server_that_is_alone_in_its_zone(start_server, fill):
    fleet = ZonedServers(start_server, "abbb")
    fill(fleet.urls, replicas=2)

    assert "server 0 holds 2.00 times the mean load" in run(fleet, "check").stdout


def test_wrong_usage_changes_nothing(start_server, fill):
    fleet = ZonedServers(start_server, "ab")
    fill(fleet.plain_urls)
    before = record(fleet)

    for arguments, hint in (
        ("zones", "required"),
        ("zones a", "such as 0=a"),
        ("zones 0=a 1=b --none", "not allowed"),
        ("zones --none --by-host", "not allowed"),
        ("zones 0=a", "zone"),
        ("zones 0=a 1=b 1=c", "two zones"),
        ("zones 0=a 1=b 7=c", "7"),
        (f"zones 0=a 1=b {10**30}=c", str(10**30)),
        ("zones 0=a 1=", "zone"),
        ("zones 0=a 1=\x1b[2J<b>", "zone"),
        ("replicas 0", "replicas"),
        ("replicas 3", "replicas"),
        (f"replicas {10**30}", "replicas"),
        ("replicas two", "invalid int"),
        (f"add {start_server().url}?zone=c", "dccache fleet zones"),
    ):
        done = run(fleet, *arguments.split())
        assert (done.returncode, done.stdout) == (2, ""), arguments
        assert hint in words(done.stderr.partition("error:")[2]), arguments
        assert "\x1b" not in done.stderr
    assert record(fleet) == before


@pytest.mark.parametrize("action", ["zones 0=a", "replicas 1"])
def test_a_local_cache_is_refused(action):
    with open_local("zone-commands") as cache:
        for location in ("local://zone-commands", cache.servers()[0].url):
            done = dccache("fleet", *action.split(), "--server", location)
            assert (done.returncode, "is on one host" in done.stderr) == (2, True)


@pytest.mark.slow
def test_a_cluster_is_refused(start_server, connect):
    with loopback.cluster(servers.program(), Path(start_server().folder.name, "cluster")) as cluster:
        url = cluster.primaries[0].url
        connect(url, decode="plain").set("key", 1)
        for action in ("zones --by-host", "replicas 2"):
            done = dccache("fleet", *action.split(), "--server", url)
            assert (done.returncode, "Cluster" in done.stderr) == (2, True)

        with pytest.raises(ValueError, match="zone"):
            connect(f"{url}?zone=a", decode="plain")


@pytest.mark.timing
def test_status_shows_a_change_until_the_keys_have_moved(start_server, fill):
    fleet = ZonedServers(start_server, "abc")
    with fill(fleet.plain_urls, replicas=2) as cache:
        # The keys move 3 seconds later, and only if a client is left.
        cache.change_placement(zones=dict(enumerate("abc")), replicas=3)

    done = run(fleet, "status")

    assert done.returncode == 3
    assert "2 replicas of each entry (changing to 3 replicas); all live; keys are moving" in words(done.stdout)
    assert "(none) -> a 0 1 of 1" in words(done.stdout)
    assert run(fleet, "ready").stdout == "not ready: keys are moving\n"


@pytest.mark.fault
def test_zones_and_replicas_move_the_keys(start_server, fill):
    fleet = ZonedServers(start_server, "aabb")
    fill(fleet.plain_urls, replicas=1).close()

    done = run(fleet, "zones", "0=a", "1=a", "2=b", "3=b")
    assert (done.returncode, "?zone=NAME" in done.stdout) == (0, True)

    done = run(fleet, "replicas", "2", "--json")
    fields = json.loads(done.stdout)
    assert (done.returncode, fields["replicas"], fields["zones_may_fail"]) == (0, 2, 1)
    assert {tuple(fleet.zones_holding(key)) for key in KEYS} == {("a", "b")}


@pytest.mark.slow
def test_the_first_server_of_a_new_zone_needs_force_if_it_gets_every_key(start_server, fill):
    fleet = ZonedServers(start_server, "aaab")
    fill(fleet.urls[:3], replicas=2)

    assert run(fleet, "add", fleet.plain_urls[3]).returncode == 2
    done = run(fleet, "add", fleet.urls[3])
    assert (done.returncode, "--force" in done.stderr, len(status(fleet)["servers"])) == (1, True, 3)

    assert run(fleet, "add", fleet.urls[3], "--force").returncode == 0
    assert {tuple(fleet.zones_holding(key)) for key in KEYS} == {("a", "b")}


@pytest.fixture
def urls_on_two_hosts(start_server):
    if sys.platform != "linux":
        pytest.skip("only Linux has the loopback address 127.0.0.2")

    ports = [servers.free_port() for _ in range(4)]
    hosts = ["127.0.0.1", "127.0.0.1", "127.0.0.2", "127.0.0.2"]
    for host, port in zip(hosts, ports, strict=True):
        start_server("--port", str(port), "--bind", host)
    return [f"valkey://{host}:{port}" for host, port in zip(hosts, ports, strict=True)]


@pytest.mark.slow
def test_the_advice_about_shared_hosts_ends_as_soon_as_the_zones_are_set(urls_on_two_hosts, connect):
    cache = connect(urls_on_two_hosts, replicas=2, unsigned=True)
    wait_until_live(cache)

    def is_advised():
        return any("--by-host" in advice for server in cache.servers() for advice in server.advice)

    assert is_advised()
    cache.change_placement(zones="by-host")
    assert not is_advised()


@pytest.mark.slow
def test_by_host_cures_the_warning_about_shared_hosts(urls_on_two_hosts, connect):
    urls = urls_on_two_hosts
    wait_until_live(connect(urls, replicas=2, unsigned=True))
    assert "dccache fleet zones --by-host" in words(dccache("fleet", "status", "--server", urls[0]).stdout)

    done = dccache("fleet", "zones", "--by-host", "--json", "--server", urls[0])

    fields = json.loads(done.stdout)
    assert (done.returncode, fields["warnings"], fields["zones_may_fail"]) == (0, [], 1)
    assert [server["zone"] for server in fields["servers"]] == ["localhost", "localhost", "127.0.0.2", "127.0.0.2"]


@pytest.mark.slow
def test_the_documented_commands_grow_one_server_into_three_zones(start_server, fill):
    fleet = ZonedServers(start_server, "abc")
    fill(fleet.plain_urls[0])

    for call in commands("fleet", "dccache"):
        here = [
            re.sub(r"valkey://cache-(\d).example", lambda name: fleet.plain_urls[int(name[1]) - 1], word)
            for word in call
        ]
        assert run(fleet, *here[1:]).returncode == 0, call

    assert {tuple(fleet.zones_holding(key)) for key in KEYS} == {("a", "b", "c")}
