"""The put script stores a batch with a few commands, and with the results of single writes."""

import random

import pytest

from distributed_consistent_cache import CacheError
from support.counting import calls
from support.helpers import wait_until
from support.servers import free_port

KEYS = [f"key {number}" for number in range(20)]
LARGE = random.Random(1).randbytes(100_000)


def values_of(cache):
    return [cache.get_value(key) for key in KEYS]


def has_msetex(server):
    return server.ask("COMMAND", "INFO", "MSETEX") != [None]


def test_batches_have_the_results_of_single_writes(each_release, connect):
    rng = random.Random(1)
    url = each_release.url
    with connect(url, near=None, prefix="a:") as bulk, connect(url, near=None, prefix="b:") as single:
        base = 0
        for step in range(45):
            keys = rng.choices(KEYS, k=10) if step % 5 == 0 else rng.sample(KEYS, 10)
            timestamps = [base + 3 * step + rng.randrange(8) for _ in keys]
            if step % 7:
                timestamps.sort()
            sizes = rng.choice([[3], [3, 300], [3, 900]])
            values = [rng.randbytes(rng.choice(sizes)) for _ in keys]
            rows = list(zip(keys, values, timestamps, strict=True))
            ttl = rng.choice([None, 600])

            assert bulk.put_many(rows, ttl=ttl) == [row[0] for row in rows if not single.put(*row, ttl=ttl)]
            if step % 6 == 0:
                removed = rng.sample(KEYS, 10)
                assert bulk.remove_many(removed) == sum(map(single.remove, removed))
            if step == 25:
                bulk.clear()
                single.clear()
                # A batch is later than the last clear.
                base = max(bulk.now(), single.now())
            assert bulk.get_many(KEYS) == single.get_many(KEYS)


@pytest.mark.parametrize("denied", [None, "mget", "mset"])
def test_batch_reads_once_and_sets_the_ttl_of_each_key(each_release, connect, denied):
    server = each_release
    if denied:
        server.ask("ACL", "SETUSER", "default", f"-{denied}")

    with connect(server.url, near=None) as cache:
        for ttl, expected in [(600, range(500, 611)), (None, [-1])]:
            assert cache.put_many(dict.fromkeys(KEYS, str(ttl)), ttl=ttl) == []
            assert values_of(cache) == [str(ttl)] * len(KEYS)
            assert all(server.ask("TTL", f"dcc:{key}") in expected for key in KEYS)
    assert (calls(server, "getrange") < len(KEYS)) == (denied != "mget")


def test_replica_without_msetex_receives_batches(start, connect):
    port = free_port()
    primary = start("--port", str(port), "--repl-diskless-sync-delay", "0")
    without_msetex = ("--rename-command", "MSETEX", "") if has_msetex(primary) else ()
    replica = start("--replicaof", "127.0.0.1", str(port), *without_msetex)
    wait_until(lambda: b"state=online" in primary.ask("INFO", "replication"))

    with connect(primary.url, near=None) as cache:
        for key in KEYS:
            cache.put(key, "old", ttl=600)
        cache.remove_many(KEYS[:10])
        cache.put_many(dict.fromkeys(KEYS[10:], "new"), ttl=600)
    primary.ask("SET", "end", "reached")
    wait_until(lambda: replica.ask("GET", "end"))

    names = [f"dcc:{key}" for key in KEYS]
    assert replica.ask("MGET", *names) == primary.ask("MGET", *names)


@pytest.mark.parametrize("append_only", ["yes", "no"])
def test_batch_uses_msetex_only_without_an_append_only_file(start, connect, append_only):
    server = start("--appendonly", append_only)
    with connect(server.url, near=None) as cache:
        cache.put(KEYS[0], "old")
        cache.put_many(dict.fromkeys(KEYS, "new"), ttl=600)
        assert values_of(cache) == ["new"] * len(KEYS)
    assert calls(server, "msetex") == (has_msetex(server) and append_only == "no")


@pytest.mark.parametrize("foreign", [("SET", ""), ("SET", "short"), ("SET", "long" * 20), ("LPUSH", "item")])
@pytest.mark.parametrize("value", [1, LARGE[:900]], ids=["short", "long"])
def test_batch_leaves_the_key_of_another_program_alone(start, connect, foreign, value):
    server = start()
    command, content = foreign
    server.ask(command, "dcc:key 5", content)
    before = server.ask("DUMP", "dcc:key 5")

    with connect(server.url, near=None) as cache:
        with pytest.raises(CacheError, match="key 5"):
            cache.put_many(dict.fromkeys(KEYS, value))
        assert cache.get_value("key 4") == value
    assert server.ask("DUMP", "dcc:key 5") == before


def test_batch_on_a_full_server_replaces_and_removes_values(each_release, connect):
    server = each_release
    with connect(server.url, near=None) as cache:
        assert cache.put_many(dict.fromkeys(KEYS, "old")) == []
        server.ask("CONFIG", "SET", "maxmemory-policy", "noeviction")
        server.ask("CONFIG", "SET", "maxmemory", 1)

        assert cache.put_many(dict.fromkeys(KEYS[:10], "new"), ttl=600) == []
        assert cache.remove_many(KEYS[10:]) == 10
        assert values_of(cache) == ["new"] * 10 + [None] * 10


def test_batch_invalidates_the_results_that_used_its_keys(start, connect):
    with connect(start().url) as cache:

        def outer():
            return cache.get_or_compute("outer", lambda: cache.get_or_compute(KEYS[-1], lambda: "old", ttl=60), ttl=60)

        assert outer() == "old"
        assert cache.put_many(dict.fromkeys(KEYS, "new")) == []
        assert outer() == "new"


@pytest.mark.parametrize("sign", ["written", "read", "first in the batch"])
def test_batch_reads_only_headers_after_a_sign_of_large_values(start, connect, sign):
    server = start()
    with connect(server.url, near=None) as cache, connect(server.url, near=None) as other:
        writer = cache if sign == "written" else other
        assert writer.put(KEYS[0 if sign == "first in the batch" else 5], LARGE)
        if sign == "read":
            assert cache.get_value(KEYS[5]) == LARGE

        assert cache.put_many(dict.fromkeys(KEYS, 1)) == []
        assert values_of(cache) == [1] * len(KEYS)
    assert calls(server, "mget") == 0
