"""What a fleet does with no option but its URLs."""

import shutil
import sys
import time

import pytest

from distributed_consistent_cache import Cache, CacheError, _local
from support.connecting import open_local, wait_until_live
from support.helpers import wait_until
from support.servers import free_port
from support.shifted_clock import NEEDS_A_SHIM, ShiftedServer
from support.zones import wait_until_down

KEYS = [f"row:{number}" for number in range(30)]

DECISIONS = {
    "add": lambda cache, key: cache.add(f"new {key}", 1),
    "incr": lambda cache, key: cache.incr(key),
    "lock": lambda cache, key: cache.lock(f"lock {key}", ttl=60).acquire(timeout=0),
    "swap": lambda cache, key: cache.compare_and_put(key, 5, cache.get(key)[1]),
}


@pytest.fixture
def fleet(start_server, connect):
    """Starts this many servers, and returns them and a client that has stored `KEYS`."""

    def start(count, **options):
        started = [start_server() for _ in range(count)]
        cache = connect([server.url for server in started], **options)
        wait_until_live(cache)
        assert cache.put_many(dict.fromkeys(KEYS, 1)) == []
        return started, cache

    return start


def assert_every_call_works(cache):
    for key in KEYS:
        assert cache.get(key, read_quorum="one")[0] == 1
        assert cache.incr(key) == 2
        assert all(decide(cache, key) for decide in DECISIONS.values())
        assert cache.set(key, 7)
        assert cache.get_or_compute(f"result {key}", lambda: 8, ttl=60) == 8
        assert cache.get_value(f"result {key}") == 8
        assert cache.delete(key)


@pytest.mark.parametrize(("servers", "replicas"), [(1, 1), (2, 2), (3, 3), (4, 3)])
def test_new_fleet_has_three_replicas_if_it_has_three_servers(fleet, servers, replicas):
    started, cache = fleet(servers)
    assert cache.replicas == replicas
    assert sum(len(server.ask("KEYS", "dcc:row:*")) for server in started) == replicas * len(KEYS)


def test_existing_fleet_keeps_its_two_replicas_and_names_the_command_for_a_third(fleet, connect, caplog):
    started, _ = fleet(3, replicas=2)
    assert "fleet replicas" not in caplog.text

    cache = connect([server.url for server in started])
    assert cache.sync().converged
    assert cache.replicas == 2
    wait_until(lambda: "dccache fleet replicas --all 3" in caplog.text)
    # That setting would end the warning, and leave the locks as they are.
    assert "replicas=2" not in caplog.text


def test_existing_fleet_in_two_zones_is_told_that_it_keeps_two_replicas(start_server, connect, caplog):
    urls = [f"{start_server().url}?zone={zone}" for zone in "aab"]
    connect(urls, replicas=2).close()

    connect(urls)
    wait_until(lambda: "keeps its replicas=2" in caplog.text)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the loopback address 127.0.0.2")
def test_server_is_advised_of_zones_if_its_host_has_a_majority_of_some_keys(start_server, connect):
    urls = []
    for host in ("127.0.0.1", "127.0.0.1", "127.0.0.2", "127.0.0.3"):
        port = free_port()
        start_server("--port", str(port), "--bind", host)
        urls.append(f"valkey://{host}:{port}")
    cache = connect(urls, unsigned=True)
    wait_until_live(cache)

    advised = {server.url for server in cache.servers() if any("--by-host" in advice for advice in server.advice)}
    assert advised == set(urls[:2])


@pytest.mark.parametrize("servers", [2, 3])
@pytest.mark.parametrize("stopped", [0, 1])
def test_every_call_works_while_one_server_is_stopped(fleet, servers, stopped):
    started, cache = fleet(servers)
    started[stopped].kill()
    wait_until_down(cache, 1)
    assert_every_call_works(cache)


def test_every_call_works_beside_a_read_only_replica(fleet):
    started, cache = fleet(2)
    started[1].ask("REPLICAOF", "127.0.0.1", free_port())
    wait_until_down(cache, 1)
    assert_every_call_works(cache)


def test_last_of_three_servers_is_read_but_takes_no_write(fleet):
    started, cache = fleet(3, near=None)
    for server in started[:2]:
        server.kill()
    wait_until_down(cache, 2)

    assert cache.get_value(KEYS[0]) == 1
    for write in [*DECISIONS.values(), lambda cache, key: cache.set(key, 2)]:
        with pytest.raises(CacheError):
            write(cache, KEYS[1])


def test_write_quorum_one_keeps_the_last_of_three_servers_working(fleet):
    started, cache = fleet(3, write_quorum="one")
    for server in started[:2]:
        server.kill()
    wait_until_down(cache, 2)
    assert_every_call_works(cache)


def test_fleet_that_has_shrunk_below_its_replicas_needs_only_the_servers_that_are_left(fleet):
    _, cache = fleet(3)
    for server in (0, 1):
        cache.remove_server(server)
        wait_until(lambda: cache.sync().converged)
    assert_every_call_works(cache)


def test_local_cache_with_three_replicas_works_on_its_last_node(stack):
    stack.callback(shutil.rmtree, _local.folder_of("three"), ignore_errors=True)
    with open_local("three", nodes=3, replicas=3) as cache:
        wait_until_live(cache)
        assert cache.put_many(dict.fromkeys(KEYS, 1)) == []
        cache.fail_node(0)
        cache.fail_node(1)
        assert_every_call_works(cache)


@pytest.mark.timing
def test_every_call_works_after_the_timeout_while_one_of_three_servers_is_silent(start_server):
    started = [start_server() for _ in range(3)]
    with Cache.connect([server.url for server in started]) as cache:
        wait_until_live(cache)
        assert cache.put_many(dict.fromkeys(KEYS, 1)) == []
        started[2].stop()
        wait_until_down(cache, 1)
        assert_every_call_works(cache)


@pytest.mark.timing
def test_reader_misses_while_two_of_three_servers_are_silent(fleet):
    started, cache = fleet(3, timeout=1)
    assert len(cache.get_many(KEYS)) == len(KEYS)
    for server in started[:2]:
        server.stop()
    wait_until_down(cache, 2)
    wait_until(lambda: cache.get_many(KEYS) == {})

    started[0].resume()
    wait_until(lambda: len(cache.get_many(KEYS)) == len(KEYS))


@pytest.mark.timing
@pytest.mark.parametrize("decision", DECISIONS)
def test_decision_raises_but_a_set_works_while_one_of_two_servers_is_silent(fleet, decision):
    started, cache = fleet(2, timeout=1)
    started[0].stop()
    wait_until_down(cache, 1)

    with pytest.raises(CacheError):
        DECISIONS[decision](cache, KEYS[0])
    assert cache.get_value(KEYS[0]) == 1
    assert cache.set(KEYS[0], 2)
    assert cache.delete(KEYS[1])


@pytest.mark.parametrize("first", ["swap", "add", "incr", "set"])
def test_swap_notices_a_set_whose_clock_has_the_timestamp_of_the_value_that_it_read(fleet, connect, first):
    started, swapper = fleet(3, near=None)
    setter = connect([server.url for server in started], near=None)
    wait_until_live(setter)
    writes = {
        "swap": lambda key: swapper.compare_and_put(key, 9, swapper.get(key)[1]),
        "add": lambda key: swapper.delete(key) and swapper.add(key, 9),
        "incr": swapper.incr,
        "set": lambda key: swapper.set(key, 9),
    }

    for number, key in enumerate(KEYS):
        # Both clocks now count up from one timestamp.
        ahead = time.time_ns() // 1000 + 4_000_000
        for name, cache in ("swapper", swapper), ("setter", setter):
            cache.put(name, 0, ahead)
            cache.set(name, 1)
        assert writes[first](key)
        _, timestamp = swapper.get(key)

        assert setter.set(key, 500 + number)
        assert not swapper.compare_and_put(key, 0, timestamp)
        assert swapper.get_value(key) == 500 + number


@pytest.mark.parametrize("dated", [time.time_ns, lambda: time.time_ns() // 1000 + 3_000_000], ids=["ns", "3 s ahead"])
@pytest.mark.parametrize("decision", ["add", "incr"])
def test_decision_stays_although_only_some_replicas_have_evicted_a_later_tombstone(fleet, connect, dated, decision):
    started, remover = fleet(3, near=None)
    urls = [server.url for server in started]
    for number, server in enumerate(started):
        key = f"job:{number}"
        with connect(urls, near=None) as cache:
            wait_until_live(cache)
            remover.remove(key, dated())
            assert server.ask("DEL", f"dcc:{key}") == 1

            assert getattr(cache, decision)(key, 1) == 1
            assert cache.sync().converged
            assert cache.get_value(key) == 1


@NEEDS_A_SHIM
@pytest.mark.fault
@pytest.mark.parametrize("is_new_client", [False, True])
@pytest.mark.parametrize("change", ["set", "put_many", "delete", "clear", "lock"])
def test_old_values_do_not_survive_a_write_after_the_clocks_have_stepped_back(
    tmp_path_factory, stack, connect, change, is_new_client
):
    started = [ShiftedServer(tmp_path_factory.mktemp("clock")) for _ in range(3)]
    for server in started:
        stack.callback(server.kill)
        server.shift(600)
    urls = [server.url for server in started]
    cache = connect(urls, near=None)
    wait_until_live(cache)
    assert cache.put_many(dict.fromkeys(KEYS, "old")) == []
    with cache.lock("job", ttl=60):
        pass

    if is_new_client:
        cache.close()
    for server in started:
        server.shift(0)
    if is_new_client:
        cache = connect(urls, near=None)
    wait_until(lambda: cache.now() / 1e6 < time.time() + 10)

    if change == "lock":
        with cache.lock("job", ttl=60, timeout=0):
            cache.put_many(dict.fromkeys(KEYS, "new"))
    elif change == "put_many":
        assert cache.put_many(dict.fromkeys(KEYS, "new")) == []
    elif change == "clear":
        cache.clear()
    else:
        assert all(cache.set(key, "new") if change == "set" else cache.delete(key) for key in KEYS)
    expected = None if change in {"delete", "clear"} else "new"
    assert [cache.get_value(key) for key in KEYS] == [expected] * len(KEYS)
