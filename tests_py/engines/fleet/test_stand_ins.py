"""While no replica of a key is reachable, another real server takes its puts and removes, and hands them back."""

import contextlib
import subprocess
import sys

import pytest

from distributed_consistent_cache import CacheError
from faults.proxy import Proxy
from support.helpers import run_background_ticks, wait_until

KEYS = [f"row:{number}" for number in range(120)]


@pytest.fixture
def fleet(start_server, connect, socket_folder):
    """Return a function that starts servers behind proxies, and returns the proxies and a function that connects."""
    with contextlib.ExitStack() as stack:

        def start(count, replicas, *options):
            paths = [str(socket_folder / str(number)) for number in range(count)]
            proxies = [stack.enter_context(Proxy(start_server(*options).socket, path)) for path in paths]
            urls = [f"unix://{path}" for path in paths]

            def open_cache():
                return stack.enter_context(connect(urls, replicas=replicas, unsigned=True, near=None))

            assert open_cache().sync().converged
            return proxies, open_cache

        yield start


def in_node_order(servers):
    return sorted(servers, key=lambda server: server.url)


def is_in_sync(cache):
    run_background_ticks(cache)
    return all(server.state == "live" for server in cache.servers())


def is_reachable(cache):
    run_background_ticks(cache)
    return all(server.state != "down" for server in cache.servers())


@pytest.mark.parametrize(("count", "replicas", "down"), [(3, 1, 1), (5, 2, 2), (4, 2, 3)])
def test_puts_and_removes_during_an_outage_are_served_and_handed_back(fleet, count, replicas, down):
    proxies, open_cache = fleet(count, replicas)
    writer = open_cache()
    reader = open_cache()
    writer.put_many(dict.fromkeys(KEYS, "old"), 1)
    expected = dict.fromkeys(KEYS[::2], ("new", 2))

    for proxy in proxies[:down]:
        proxy.cut()
    assert all(writer.put(key, "new", 2) for key in KEYS[::2])
    for key in KEYS[1::2]:
        writer.remove(key, 2)
    assert not any(writer.put(key, "late", 1) for key in KEYS)
    # With the writer gone, only the servers know of its writes.
    writer.close()
    if down > replicas:
        # A read that asks a stand-in which has just failed too is a miss. It does not try the next one.
        assert reader.get_many(KEYS).items() <= expected.items()
    assert reader.get_many(KEYS) == expected

    for proxy in proxies:
        proxy.heal()
    wait_until(lambda: is_reachable(reader))
    assert reader.get_many(KEYS) == expected
    wait_until(lambda: is_in_sync(reader))
    for key in KEYS:
        held = [reader.node(node).get(key) for node in reader.owners(key)]
        assert held == [expected.get(key, (None, -1))] * replicas


def test_locks_counters_and_strict_quorums_need_a_replica(fleet):
    proxies, open_cache = fleet(3, 1)
    cache = open_cache()
    proxies[cache.owners("key")[0]].cut()

    for call in (
        lambda: cache.add("key", "lock"),
        lambda: cache.incr("key"),
        lambda: cache.put("key", "value", 1, write_quorum="majority"),
        lambda: cache.put("key", "value", 1, write_quorum=1),
    ):
        with pytest.raises(CacheError):
            call()
    assert [cache.get_or_compute("key", lambda run=run: run, ttl=60) for run in range(2)] == [0, 1]


def test_put_with_the_next_timestamp_is_stored_after_a_delete_on_a_stand_in(fleet):
    proxies, open_cache = fleet(3, 1)
    cache = open_cache()
    proxies[cache.owners("key")[0]].cut()

    assert cache.put("key", "first", 1)
    assert cache.delete("key")
    assert cache.put("key", "second", 2)
    assert cache.get("key") == ("second", 2)


def test_process_exits_without_an_error_while_a_stand_in_has_its_write(start_server, connect):
    servers = in_node_order(start_server() for _ in range(2))
    urls = [server.url for server in servers]
    cache = connect(urls, replicas=1, unsigned=True)
    assert cache.sync().converged
    servers[cache.owners("key")[0]].kill()

    program = (
        "import sys; from distributed_consistent_cache import Cache;"
        "assert Cache.connect(sys.argv[1:], replicas=1, unsigned=True, timeout=20).put('key', 'value', 1)"
    )
    done = subprocess.run([sys.executable, "-c", program, *urls], capture_output=True, text=True, check=True)
    assert "pending invalidations" not in done.stderr
    assert cache.get("key") == ("value", 1)


def test_stand_in_stores_the_write_time_of_its_first_hint_in_the_metadata_key(start_server, connect):
    """The field is stored data, which later releases must read."""
    servers = in_node_order(start_server() for _ in range(2))
    cache = connect([server.url for server in servers], replicas=1, unsigned=True)
    assert cache.sync().converged
    (owner,) = cache.owners("key")
    servers[owner].kill()
    cache.put("key", "value", 1)

    stand_in = servers[1 - owner]
    written_ms = int.from_bytes(stand_in.ask("GETRANGE", "dcc:key", 24, 29), "big")
    assert stand_in.ask("HGET", "dcc:~ledger", f"since {owner}.1") == b"%d" % written_ms


def assert_keys_stay_removed(cache):
    wait_until(lambda: is_reachable(cache))
    assert cache.get_many(KEYS) == {}
    wait_until(lambda: is_in_sync(cache))
    assert cache.get_many(KEYS) == {}


def overflow_hints(cache, ttl=None):
    """Write more keys than the hints for one of two servers can hold, and return them."""
    others = [f"other:{number}" for number in range(30_000)]
    for first in range(0, len(others), 200):
        cache.put_many(dict.fromkeys(others[first : first + 200], b"." * 100), 1, ttl=ttl)
    return others


@pytest.mark.fault
@pytest.mark.parametrize("memory", ["1gb", "4mb"])
def test_no_old_value_returns_after_more_writes_than_hints_can_hold(fleet, memory):
    proxies, open_cache = fleet(2, 1, "--maxmemory", memory)
    writer = open_cache()
    reader = open_cache()
    writer.put_many(dict.fromkeys(KEYS, "old"), 1)

    proxies[0].cut()
    writer.remove_many(KEYS, 2)
    others = overflow_hints(writer)
    writer.close()
    served = reader.get_many(others[-200:])

    proxies[0].heal()
    assert_keys_stay_removed(reader)
    # Among the keys of one second, a full server evicts any.
    if memory == "1gb":
        assert len(served) == 200
        assert len(reader.get_many(others)) == len(others)


@pytest.mark.fault
@pytest.mark.parametrize("reader_is", ["new", "running"])
def test_no_old_value_returns_after_a_stand_in_has_evicted_its_metadata(
    start_server, connect, socket_folder, reader_is
):
    # Under this policy, only the test deletes the metadata key and the hints.
    stand_in = start_server("--maxmemory", "4mb", "--maxmemory-policy", "volatile-lru")
    urls = [f"unix://{socket_folder / 'owner'}", stand_in.url]
    with Proxy(start_server().socket, str(socket_folder / "owner")) as owner:
        writer = connect(urls, replicas=1, unsigned=True, near=None)
        reader = connect(urls, replicas=1, unsigned=True, near=None)
        assert writer.sync().converged
        writer.put_many(dict.fromkeys(KEYS, "old"), 1)

        owner.cut()
        writer.remove_many(KEYS, 2)
        latest = overflow_hints(writer, ttl=600)[-200:]
        writer.close()
        run_background_ticks(reader)
        served = reader.get_many(latest)
        assert served.keys() >= {key for key in latest if stand_in.ask("EXISTS", f"dcc:{key}")}

        evicted = ["dcc:~ledger", *(f"dcc:{key}" for key in KEYS)]
        if reader_is == "new":
            reader.close()
        else:
            evicted += stand_in.ask("KEYS", "dcc:~hints*")
        stand_in.ask("DEL", *evicted)

        owner.heal()
        if reader_is == "new":
            reader = connect(urls, replicas=1, unsigned=True, near=None)
        assert_keys_stay_removed(reader)
