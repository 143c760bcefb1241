"""Every hidden record is within the memory budget, and no rule relies on a record that the budget has dropped."""

import contextlib
import contextvars
import weakref

import pytest
import sqlalchemy

from distributed_consistent_cache._tracking.ending import end, run_now
from distributed_consistent_cache._tracking.tracked import track
from distributed_consistent_cache._transactions.history import Event, record_key
from distributed_consistent_cache._transactions.state import Outcome, Transaction
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions
from support import servers
from support.connecting import open_cache, wait_until_live
from support.helpers import wait_until
from support.rewriting_proxy import RewritingProxy

# One delete of these exceeds both budgets of a small server.
LONG_KEYS = [f"{number:060000}" for number in range(20)]


@pytest.fixture
def start():
    def start_one():
        server = servers.Server("--maxmemory", "8mb")
        stack.callback(server.kill)
        return server

    with contextlib.ExitStack() as stack:
        yield start_one


@pytest.mark.parametrize("how", ["hidden", "denied"])
def test_deletes_evict_nothing_where_the_memory_limit_is_unknown(start, how):
    server = start()
    if how == "denied":
        server.ask("ACL", "SETUSER", "default", "-info")

    with RewritingProxy(server, rb"\nmaxmemory:", b"\nsome_size:") as proxy, open_cache(proxy.url) as cache:
        for batch in range(80):
            cache.remove_many([f"{batch}:{number:010000}" for number in range(10)])

    server.ask("ACL", "SETUSER", "default", "+info")
    assert b"evicted_keys:0\r" in server.ask("INFO", "stats")
    assert 0 < len(server.ask("KEYS", "dcc:*:000*")) < 250


def add_beyond_the_budget(server, cache, key, value):
    def is_unrecorded():
        record = f"dcc:{record_key(Event.ADDED, key)}"
        server.ask("DEL", record, f"dcc:{key}")
        # A refusal holds for a second.
        cache.remove_many(LONG_KEYS)
        return cache.add(key, value) and not server.ask("EXISTS", record)

    wait_until(is_unrecorded)


@pytest.mark.parametrize(
    ("taker", "refill", "expected"),
    [("own", "add", "next"), ("other", "add", "next"), ("other", "put", None), ("other", "result", None)],
)
def test_commit_spares_only_the_next_holder_of_a_lock_beyond_the_budget(start, taker, refill, expected):
    server = start()
    lags = weakref.WeakKeyDictionary()
    caller = contextvars.Context()
    with open_cache(server.url) as own, open_cache(server.url, near=None) as other:
        track(own, lags, 0)
        track(other, weakref.WeakKeyDictionary(), 0)
        add_beyond_the_budget(server, own if taker == "own" else other, "lock", "first")

        transaction = Transaction(lags, server)
        caller.run(transaction.enter)
        transaction.note_write()
        assert caller.run(own.delete, "lock")

        if refill == "add":
            add_beyond_the_budget(server, other, "lock", "next")
        elif refill == "put":
            other.put("lock", "from the old row")
        else:
            other.get_or_compute("lock", lambda: "from the old row", ttl=60)
            # This dates the overflow record after the result.
            other.remove_many([*LONG_KEYS, record_key(Event.ADDED, "lock")])
        assert "lock" in other

        transaction.prepare()
        caller.run(lambda: run_now(end(transaction, Outcome.COMMITTED)))
        assert other.get_value("lock") == expected


def test_result_from_a_snapshot_loses_to_a_fleets_delete_beyond_the_budget(start):
    members = [start(), start()]
    engine = sqlalchemy.create_engine("sqlite://")

    def read():
        with engine.connect() as connection:
            return connection.scalar(sqlalchemy.text("SELECT 1"))

    urls = [member.url for member in members]
    with open_cache(urls) as cache, open_cache(urls) as job:
        wait_until_live(job)
        track_transactions(cache, engine, lag=30)
        job.remove_many([*LONG_KEYS, "deleted"])
        assert not members[0].ask("EXISTS", "dcc:deleted")

        for key in ("deleted", "unchanged"):
            assert cache.get_or_compute(key, read, ttl=60) == 1
        assert ("deleted" in cache, "unchanged" in cache) == (False, True)
    engine.dispose()


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [2, 3])
def test_restart_from_a_snapshot_undoes_no_delete_beyond_the_budget(start, replicas):
    members = [start() for _ in range(3)]
    urls = [member.url for member in members]
    revoked = [f"revoked:{number}" for number in range(30)]
    valid = [f"valid:{number}" for number in range(30)]
    with open_cache(urls, replicas=replicas) as job:
        wait_until_live(job)
        job.put_many(dict.fromkeys(revoked + valid, "token"))
        members[0].ask("SAVE")
        assert job.remove_many(revoked + LONG_KEYS) == len(revoked)
    wait_until(lambda: not any(member.ask("KEYS", "dcc:revoked:*") for member in members))

    members[0].kill()
    members[0].start(saved=True)
    with open_cache(urls, replicas=replicas) as reader:
        wait_until(lambda: reader.sync().converged)
        wait_until_live(reader)
        assert set(reader.get_many(revoked + valid, read_quorum="all")) == set(valid)
