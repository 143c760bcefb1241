"""Events, metrics and the HTTP endpoint report the states of servers, and never a password."""

import json
import os
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from distributed_consistent_cache import Cache, Event
from support.connecting import Connect
from support.helpers import wait_until
from support.servers import Server

COMMAND = [sys.executable, "-m", "distributed_consistent_cache"]


@pytest.fixture
def servers() -> Iterator[list[Server]]:
    """Three of their own: some are killed."""
    started = [Server() for _ in range(3)]
    yield started
    for server in started:
        server.kill()


@pytest.fixture
def cache(servers: list[Server], request: pytest.FixtureRequest) -> Iterator[Cache]:
    """A test that waits for the timeout passes a shorter one as the fixture's parameter."""
    with Cache.connect([server.url for server in servers], timeout=getattr(request, "param", 20)) as cache:
        wait_until(lambda: [server.state for server in cache.servers()] == ["live"] * 3)
        yield cache


def place(cache: Cache, server: Server) -> int:
    """The number of a server in the cache."""
    return next(known.id for known in cache.servers() if known.address == server.url)


def kinds(heard: list[Event], node: int) -> list[str]:
    return [event.kind for event in heard if event.node == node]


def samples(cache: Cache, name: str) -> dict[str, float]:
    """The values of a metric by their labels."""
    lines = [line for line in cache.metrics().splitlines() if line.startswith((f"{name} ", f"{name}{{"))]
    return {labels.removeprefix(name): float(value) for labels, _, value in (line.rpartition(" ") for line in lines)}


def get(url: str) -> Any:
    with urllib.request.urlopen(url, timeout=10) as answer:
        return json.load(answer)


@pytest.mark.fault
def test_a_server_that_is_killed_and_restarts_empty_is_reported(cache: Cache, servers: list[Server]) -> None:
    heard: list[Event] = []
    cache.on_event(heard.append)
    cache.put_many({f"key {number}": number for number in range(100)})
    node = place(cache, servers[1])
    servers[1].kill()
    wait_until(lambda: kinds(heard, node) == ["server_down"])
    assert heard[0].details["address"] == servers[1].url
    assert "the server is down" in heard[0].details["trouble"]
    servers[1].start()
    wait_until(lambda: kinds(heard, node) == ["server_down", "server_up", "server_cold", "server_filled"])
    assert {event.node for event in heard} == {node}, "nothing became of the others"
    assert cache.gauges().effective_copies == 3


@pytest.mark.fault
@pytest.mark.parametrize("cache", [2], indirect=True)
def test_a_lagging_server_is_reported_until_it_is_in_sync(cache: Cache, servers: list[Server]) -> None:
    heard: list[Event] = []
    cache.on_event(heard.append)
    node = place(cache, servers[2])
    servers[2].stop()
    try:
        cache.put_many({f"key {number}": number for number in range(100)})
        wait_until(lambda: kinds(heard, node) == ["server_down"])
        wait_until(lambda: cache.gauges().unseen_writes > 0)
    finally:
        servers[2].resume()
    wait_until(lambda: kinds(heard, node)[-1:] == ["server_caught_up"])
    assert kinds(heard, node) == ["server_down", "server_up", "server_behind", "server_caught_up"]
    assert cache.gauges().unseen_writes == 0


@pytest.mark.fault
def test_a_ring_change_has_events_for_its_start_and_for_the_rebalance(cache: Cache) -> None:
    heard: list[Event] = []
    cache.on_event(heard.append)
    cache.remove_server(0)
    wait_until(lambda: [event.kind for event in heard].count("ring_changed") == 2)
    begun, ended = (event.details for event in heard if event.kind == "ring_changed")
    assert (len(begun["servers"]), begun["moving"]) == (3, True)
    assert (len(ended["servers"]), ended["moving"]) == (2, False)


def test_http_endpoint_reports_the_state_of_each_server(cache: Cache, servers: list[Server]) -> None:
    cache.put_many({f"key {number}": number for number in range(100)})
    with cache.serve() as served:
        stats = get(f"{served.url}api/stats.json")
        assert (stats["keys"], stats["effective_copies"]) == (100, 3)
        assert {node["address"] for node in stats["nodes"]} == {server.url for server in servers}
        assert all(node["bytes_max"] == 2**30 > node["bytes_used"] > 0 for node in stats["nodes"])
        ring = get(f"{served.url}api/ring.json")
        assert sum(node["owned"] for node in ring["nodes"]) == 3 * ring["partitions"]
        explained = get(f"{served.url}api/explain.json?key=key+1")
        assert (explained["hit"], len(explained["owners"])) == (True, 3)

        servers[0].kill()
        down = place(cache, servers[0])
        wait_until(lambda: get(f"{served.url}api/stats.json")["nodes"][down]["state"] == "down")
        node = get(f"{served.url}api/stats.json")["nodes"][down]
        assert (node["live"], node["breaker_open"]) == (False, True)
        assert "the server is down" in node["trouble"]
        assert urllib.request.urlopen(f"{served.url}healthz", timeout=10).read() == b"ok\n"

        for server in servers[1:]:
            server.kill()
        wait_until(lambda: not any(node["live"] for node in get(f"{served.url}api/stats.json")["nodes"]))
        with pytest.raises(urllib.error.HTTPError, match="503") as raised:
            urllib.request.urlopen(f"{served.url}healthz", timeout=10)
        raised.value.close()
        assert cache.get("key 1") == (None, -1)
        assert cache.explain("key 1").reason == "server_down"
        assert cache.stats().misses_by_reason["server_down"] == 1


def test_metrics_name_servers_by_their_addresses(cache: Cache, servers: list[Server]) -> None:
    cache.put("key", 1)
    cache.get("key")
    assert sum(samples(cache, "dcc_hits_total").values()) == 1
    assert set(samples(cache, "dcc_node_live")) == {f'{{node="{server.url}"}}' for server in servers}
    assert all(0 < seconds < 10 for seconds in samples(cache, "dcc_server_round_trip_seconds").values())
    label = f'{{node="{servers[0].url}"}}'
    assert samples(cache, "dcc_server_breaker_open")[label] == 0
    servers[0].kill()
    wait_until(lambda: samples(cache, "dcc_server_state")[f'{{node="{servers[0].url}",state="down"}}'] == 1)
    assert samples(cache, "dcc_server_breaker_open")[label] == 1
    assert samples(cache, "dcc_live_nodes") == {"": 2}
    servers[0].start()
    wait_until(lambda: samples(cache, "dcc_server_state")[f'{{node="{servers[0].url}",state="live"}}'] == 1)
    assert samples(cache, "dcc_server_connections_total")[label] >= 2


@pytest.mark.parametrize("replicas", [1, 2])
def test_metrics_count_no_hits_or_puts_for_a_dead_server(
    servers: list[Server], connect: Connect, replicas: int
) -> None:
    cache = connect([server.url for server in servers], replicas=replicas, near=None)
    wait_until(lambda: [server.state for server in cache.servers()] == ["live"] * 3)
    servers[0].kill()
    wait_until(lambda: any(server.state == "down" for server in cache.servers()))

    for number in range(60):
        cache.put(f"key {number}", number)
        assert cache.get(f"key {number}")[0] == number

    for name in ("dcc_hits_total", "dcc_puts_total"):
        counts = samples(cache, name)
        assert (counts[f'{{node="{servers[0].url}"}}'], sum(counts.values())) == (0, 60), name


def test_unknown_evictions_are_not_exported_as_zero(cache: Cache, servers: list[Server], connect: Connect) -> None:
    servers[0].kill()
    late = connect([server.url for server in servers])
    wait_until(lambda: any(server.state == "down" for server in late.servers()))

    assert set(samples(late, "dcc_evictions_total")) == {f'{{node="{server.url}"}}' for server in servers[1:]}


def test_cache_info_metric_is_the_same_for_all_clients_of_one_cache(
    cache: Cache, servers: list[Server], connect: Connect
) -> None:
    urls = sorted(server.url for server in servers)
    name = f"{urls[0]} on {socket.gethostname()}"

    for client in (cache, connect(urls[::-1]), connect(urls[1:])):
        assert samples(client, "dcc_cache_info") == {f'{{cache="{name}",prefix="dcc:",kind="fleet"}}': 1}

    other = connect(urls[0], prefix='a"b:')
    assert samples(other, "dcc_cache_info") == {f'{{cache="{name}",prefix="a\\"b:",kind="server"}}': 1}


@pytest.mark.slow
def test_keys_are_counted_exactly_or_by_a_fixed_size_sample(cache: Cache) -> None:
    for first in range(0, 20_000, 1000):
        cache.put_many({f"key {number}": number for number in range(first, first + 1000)})
    cache.remove_many(f"key {number}" for number in range(5_000))
    assert cache.stats().keys == len(cache) == 15_000
    assert cache.gauges().copies == 45_000
    assert samples(cache, "dcc_keys")[""] == pytest.approx(15_000, rel=0.15)


def test_password_is_never_exposed(connect: Connect) -> None:
    server = Server("--requirepass", "sesame")
    heard: list[Event] = []
    with connect(server.url.replace("unix://", "unix://:sesame@")) as cache, cache.serve() as served:
        cache.on_event(heard.append)
        server.kill()
        wait_until(lambda: heard != [])
        seen = [cache.metrics(), str(cache.stats()), repr(heard), repr(cache.servers()), repr(heard[0].details)]
        for path in ("api/stats.json", "api/ring.json", "api/explain.json?key=x", ""):
            with urllib.request.urlopen(served.url + path, timeout=10) as answer:
                seen.append(answer.read().decode())
    assert server.url in seen[0]
    assert all("sesame" not in text for text in seen)


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*COMMAND, *arguments], capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.slow
def test_commands_understand_a_cache_on_servers(cache: Cache, servers: list[Server]) -> None:
    cache.put_many({f"key {number}": number for number in range(100)})
    cache.get("key 1")
    with cache.serve() as served:
        done = run("status", "--url", served.url)
        lines = done.stdout.splitlines()
        assert (done.returncode, done.stderr, lines[0]) == (0, "", "3 servers, all live")
        assert lines[3] == "100 keys, 3.00 replicas of each; 0 missed writes awaiting repair"
        assert lines[5].startswith(f"process {os.getpid()}")
        servers[1].kill()
        node = place(cache, servers[1])
        wait_until(lambda: cache.servers()[node].state == "down")
        done = run("status", "--url", served.url)
        assert (done.returncode, done.stdout.splitlines()[0]) == (3, "3 servers, 1 of them down")
        assert f"server {node} is down: " in done.stdout
        for command in (["top", "--count", "2", "--interval", "0.2"], ["explain", "key 1"], ["metrics"]):
            done = run(*command, "--url", served.url)
            assert (done.returncode, done.stderr) == (0, "")
            assert command == ["metrics"] or all(len(line) <= 80 for line in done.stdout.splitlines())


def test_forked_child_serves_its_own_http_endpoint(run_program: Callable[..., str]) -> None:
    source = """
        import os, urllib.request
        from distributed_consistent_cache import Cache
        from support.servers import Server
        server = Server()
        cache = Cache.connect(server.url, timeout=20)
        served = cache.serve()
        cache.put("key", 1)
        if os.fork():
            assert os.wait()[1] == 0
            print(urllib.request.urlopen(served.url + "healthz").read(), served.closed)
        else:
            assert served.closed
            with cache.serve() as own:
                assert urllib.request.urlopen(own.url + "healthz").read() == b"ok\\n"
            assert "dcc_keys 1" in cache.metrics()
            os._exit(0)
        cache.close()
        print(served.closed)
    """
    assert run_program(source) == "b'ok\\n' False\nTrue\n"
