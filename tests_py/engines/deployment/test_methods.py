"""The methods that span keys, clients or processes, on a Cluster and through Sentinel."""

import asyncio
import os
import threading

import pytest

from distributed_consistent_cache import AsyncCache, Cache
from support.topologies import poll

ENTRIES = {f"key-{number}": number for number in range(60)}


@pytest.fixture
def cache(topology, connect):
    return connect(topology.url)


@pytest.fixture
def other(topology, connect):
    """A second client of the same cache. Its near-cache entries do not expire, so it depends on invalidations."""
    return connect(topology.url, staleness=3600)


def values(cache):
    return {key: value for key, (value, _) in cache.get_many(ENTRIES).items()}


def test_writes_invalidate_the_near_cache_of_another_client(cache, other):
    for version in range(3):
        entries = dict.fromkeys(ENTRIES, version)
        cache.put_many(entries)
        poll(lambda entries=entries: values(other) == entries, "the new values")
    cache.remove_many(ENTRIES)
    poll(lambda: values(other) == {}, "the removes")


def test_scripts_are_loaded_again_after_script_flush(topology, cache):
    def without_scripts():
        for node in topology.primaries:
            node.ask("SCRIPT", "FLUSH")
        return cache

    without_scripts().put_many(ENTRIES)
    assert without_scripts().touch("key-1", 600)
    assert without_scripts().incr("count") == 1
    assert asyncio.run(AsyncCache(without_scripts()).incr("count")) == 2
    assert values(cache) == ENTRIES
    without_scripts().clear()
    assert values(cache) == {}


def test_clear_reaches_every_shard_and_client_and_no_other_prefix(topology, connect, options, cache, other):
    unrelated = connect(topology.url, prefix="unrelated:", near=None)
    for client in (cache, unrelated):
        client.put_many(ENTRIES)
    assert values(other) == ENTRIES
    cache.clear()
    assert values(cache) == values(connect(topology.url)) == {}
    other.put("later", 1)
    poll(lambda: values(other) == {}, "the other client to see the clear")

    def stored():
        commands = [("SELECT", topology.DATABASE), ("KEYS", f"{options['prefix']}key-*")]
        return [name for node in topology.primaries for name in node.pipeline(commands)[1]]

    poll(lambda: stored() == [], "the cleared records to be deleted")
    assert (list(cache), values(unrelated)) == (["later"], ENTRIES)


def test_a_tag_invalidates_values_on_every_shard(cache, other):
    def computed(client, value):
        return {client.get_or_compute(key, lambda: value, ttl=600, tags=["shop"]) for key in ENTRIES}

    assert computed(cache, "old") == computed(other, "unused") == {"old"}
    cache.clear_tag("shop")
    assert computed(cache, "new") == {"new"}
    poll(lambda: computed(other, "new") == {"new"}, "the other client to see the tag")


def test_clearing_a_namespace_leaves_other_keys(cache, other):
    for part in (cache, cache.namespace("users"), cache.namespace("orders")):
        part.put_many(ENTRIES)
    assert values(other.namespace("users")) == ENTRIES
    cache.namespace("users").clear()
    assert values(cache.namespace("users")) == {}
    poll(lambda: values(other.namespace("users")) == {}, "the other client to see the clear")
    assert values(other) == values(other.namespace("orders")) == ENTRIES


def test_memoized_results_are_shared(cache, other):
    calls = []

    def square(number):
        calls.append(number)
        return number * number

    for client in (cache, other):
        assert list(map(client.memoize(ttl=600)(square), range(20))) == [number * number for number in range(20)]
    assert calls == list(range(20))


def test_concurrent_increments_are_all_counted(cache, other, run_threads):
    counts = run_threads(4, lambda index: [(cache, other)[index % 2].incr("count") for _ in range(25)])
    assert sorted(count for own in counts for count in own) == list(range(1, 101))


def test_a_lease_lets_one_client_compute(cache, other):
    waiter = threading.Thread(target=lambda: results.append(other.get_or_compute("key", lambda: "second", ttl=600)))
    results = []

    def compute():
        waiter.start()
        poll(lambda: other.stats().misses, "the other client's miss")
        return "first"

    assert cache.get_or_compute("key", compute, ttl=600) == "first"
    waiter.join()
    assert (results, other.stats().computed) == (["first"], 0)


def test_iteration_and_len_cover_every_shard_once(cache):
    keys = [f"key-{number}" for number in range(4000)]
    cache.put_many(dict.fromkeys(keys, 1))
    cache.remove_many(keys[:10])
    assert (sorted(cache), len(cache)) == (sorted(keys[10:]), len(keys) - 10)


def test_a_snapshot_is_saved_and_restored(topology, connect, cache, tmp_path):
    cache.put_many(ENTRIES)
    assert cache.save(tmp_path / "snapshot").entries == len(ENTRIES)
    with Cache.load(tmp_path / "snapshot") as loaded:
        assert values(loaded) == ENTRIES
    restored = connect(topology.url, prefix="restored:")
    assert restored.restore(tmp_path / "snapshot").applied == len(ENTRIES)
    assert restored.get_many(ENTRIES) == cache.get_many(ENTRIES)


def test_monitoring_names_each_primary_and_no_password(topology, cache):
    cache.put_many(ENTRIES)
    cache.get_many([*ENTRIES, "missing"])
    stats, metrics, statuses = cache.stats(), cache.metrics(), cache.servers()
    assert (stats.puts, stats.hits, stats.misses) == (len(ENTRIES), len(ENTRIES), 1)
    assert [status.state for status in statuses] == ["live"] * len(topology.primaries)
    assert all(node.address in metrics for node in topology.primaries)
    explanations = [cache.explain(key) for key in ENTRIES]
    assert all(explanation.hit and len(explanation.owners) == 1 for explanation in explanations)
    assert {explanation.owners[0].node for explanation in explanations} == {status.id for status in statuses}
    assert cache.explain("missing").reason == "never_seen"
    assert "-secret" not in f"{cache!r} {statuses} {metrics} {explanations[0]}"


def test_members_cannot_be_changed(topology, cache):
    before = [server.address for server in cache.servers()]
    for change in (lambda: cache.add_server(topology.replica.url), lambda: cache.remove_server(0)):
        with pytest.raises(ValueError, match=r"(?i)cluster|sentinel"):
            change()
    assert [server.address for server in cache.servers()] == before


@pytest.mark.skipif(not hasattr(os, "fork"), reason="there is no fork")
def test_a_forked_child_reads_writes_and_gets_invalidations(topology, options, run_program):
    source = f"""
        import asyncio, os, time
        from distributed_consistent_cache import AsyncCache, Cache

        keys = {list(ENTRIES)}
        cache = Cache.connect({topology.url!r}, staleness=3600, **{options})

        def wait_for(expected):
            while [value for value, _ in cache.get_many(keys).values()] != [expected] * len(keys):
                time.sleep(0.01)

        cache.put_many(dict.fromkeys(keys, "before"))
        wait_for("before")
        if (child := os.fork()) == 0:
            wait_for("before")
            asyncio.run(AsyncCache(cache).put_many(dict.fromkeys(keys, "child")))
            wait_for("parent")
            os._exit(0)
        wait_for("child")
        cache.put_many(dict.fromkeys(keys, "parent"))
        print(os.waitpid(child, 0)[1])
    """
    assert run_program(source) == "0\n"
