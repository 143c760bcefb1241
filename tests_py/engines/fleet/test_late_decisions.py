"""A decision on a fleet neither revives nor undoes a write that has come since."""

import asyncio
import contextvars
import weakref

import pytest

from distributed_consistent_cache._backends.tracked import track
from distributed_consistent_cache._transactions import history
from distributed_consistent_cache._transactions.state import Transaction
from distributed_consistent_cache.aio import AsyncCache
from support.connecting import wait_until_live
from support.helpers import wait_until

KEYS = [f"key:{number}" for number in range(8)]


@pytest.fixture
def servers(start_server):
    return [start_server() for _ in range(2)]


@pytest.fixture
def open_client(servers, connect):
    def open_one():
        cache = connect([server.url for server in servers], near=None)
        wait_until_live(cache)
        return cache

    return open_one


def test_put_in_a_transaction_replaces_an_older_value_without_a_retry(open_client, monkeypatch):
    """It expects a time, and no timestamp that it has read. After failed tries, it would write without a condition."""
    cache = open_client()
    lags = weakref.WeakKeyDictionary()
    track(cache, lags, 0)
    cache.set("key", "old")
    reader = contextvars.Context()
    reader.run(Transaction(lags, cache).enter)

    monkeypatch.setattr(history, "expected_timestamp", lambda *_: pytest.fail("the first try has failed"))
    assert reader.run(cache.put, "key", "new")
    assert cache.get_value("key") == "new"


@pytest.mark.fault
def test_increment_of_a_frozen_worker_does_not_revive_an_overwritten_counter(servers, open_client):
    worker, other = AsyncCache(open_client()), open_client()

    def overwrite_and_outlast():
        wait_until(lambda: all(other.get(key, read_quorum="all")[0] == 8 for key in KEYS))
        other.put_many(dict.fromkeys(KEYS, "new"), ttl=0.1)
        wait_until(lambda: not any(server.ask("KEYS", "*key:?") for server in servers))

    async def increment():
        # This also opens the event loop's connections.
        for key in KEYS:
            assert [await worker.incr(key, 6), await worker.incr(key)] == [6, 7]

        for server in servers:
            server.stop()
        try:
            calls = [asyncio.ensure_future(worker.incr(key)) for key in KEYS]
            # The requests are sent, and the replies will find the event loop blocked.
            await asyncio.sleep(0.2)
        finally:
            for server in servers:
                server.resume()
        overwrite_and_outlast()
        await asyncio.gather(*calls, return_exceptions=True)

    asyncio.run(increment())
    other.sync()
    assert other.get_many(KEYS) == {}
