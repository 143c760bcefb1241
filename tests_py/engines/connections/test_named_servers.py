"""The error of a call that meets a stall names the server, and the default log level shows a fleet's changes."""

import asyncio

import pytest

from distributed_consistent_cache import AsyncCache, CacheError, QuorumError
from support.helpers import wait_until
from support.zones import wait_until_settled

pytestmark = pytest.mark.fault

CALLS = {
    "set": lambda cache: cache.set("key", 2),
    "tagged set": lambda cache: cache.set("key", 2, tags=["tag"]),
    "delete": lambda cache: cache.delete("key"),
    "add": lambda cache: cache.add("new", 2),
    "incr": lambda cache: cache.incr("key"),
    "replace": lambda cache: cache.replace("key", 2),
    "async replace": lambda cache: asyncio.run(AsyncCache(cache).replace("key", 2)),
    "replace in a namespace": lambda cache: cache.namespace("users").replace("key", 2),
    "lock": lambda cache: cache.lock("job", 60).acquire(),
    "put_many": lambda cache: cache.put_many({"key": 2, "other": 3}),
    "remove_many": lambda cache: cache.remove_many(["key", "other"]),
    "clear_tag": lambda cache: cache.clear_tag("tag"),
    "clear": lambda cache: cache.clear(),
    "len": len,
    # Without `iter`, `list` would call `len` first.
    "list": lambda cache: list(iter(cache)),
    "async set": lambda cache: asyncio.run(AsyncCache(cache).set("key", 2)),
}


def error_in_stall(server, call, cache):
    server.stop()
    try:
        with pytest.raises(CacheError) as raised:
            call(cache)
    finally:
        server.resume()
    return raised.value


@pytest.mark.parametrize("name", CALLS)
def test_a_stalled_single_server_is_named_and_replicas_are_not(name, start_server, connect):
    server = start_server()
    cache = connect(server.url, timeout=2)
    cache.set("key", 1, tags=["tag"] if name == "tagged set" else [])

    message = str(error_in_stall(server, CALLS[name], cache))

    assert cache.servers()[0].url in message
    assert "replica" not in message
    assert "put_many" not in message or name == "put_many"


@pytest.mark.parametrize(
    "call",
    [CALLS["set"], lambda cache: cache.get("key", read_quorum=2), lambda cache: cache.get_many(["key"], read_quorum=2)],
    ids=["set", "get", "get_many"],
)
def test_a_missed_quorum_names_only_the_stalled_server(call, start_server, connect):
    stalled = start_server()
    healthy = start_server()
    cache = connect([stalled.url, healthy.url], timeout=2, write_quorum=2)
    wait_until_settled(cache)

    error = error_in_stall(stalled, call, cache)

    assert isinstance(error, QuorumError)
    assert "of 2 required replicas" in str(error)
    assert stalled.url in str(error)
    assert healthy.url not in str(error)


def test_a_join_and_a_finished_resync_are_logged_by_default(start_server, connect, caplog):
    flushed, other, added = (start_server() for _ in range(3))
    cache = connect([flushed.url, other.url])
    cache.put_many((f"key:{number}", number) for number in range(20))
    wait_until_settled(cache)

    cache.add_server(added.url)
    wait_until(lambda: f"{added.url}: the server has joined the fleet" in caplog.messages)
    assert not [message for message in caplog.messages if flushed.url in message and "resync" in message]

    flushed.ask("FLUSHALL")
    wait_until(lambda: f"{flushed.url}: the server's resync has finished" in caplog.messages)
