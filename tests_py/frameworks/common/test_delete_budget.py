"""Every hidden record is within the memory budget, and no rule relies on a record that the budget has dropped."""

import contextlib
import contextvars
import itertools
import weakref

import pytest
import sqlalchemy

from distributed_consistent_cache._backends.ending import end, run_now
from distributed_consistent_cache._backends.tracked import track
from distributed_consistent_cache._transactions.history import Event, record_key
from distributed_consistent_cache._transactions.own_calls import note_query
from distributed_consistent_cache._transactions.state import Outcome, Transaction
from distributed_consistent_cache.contrib import cachelib
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions
from faults.proxy import Proxy, calls_script
from support import servers
from support.connecting import TIMEOUT_SECONDS, open_cache, wait_until_live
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
def test_commit_repeats_a_delete_but_spares_a_new_lock_when_the_budget_is_used_up(start, taker, refill, expected):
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


def release_in_a_transaction(server, own, other, *, is_extended=False):
    """Release a lock that `other` has taken beyond the budget. Returns the commit."""
    lags = weakref.WeakKeyDictionary()
    track(own, lags, 0)
    track(other, weakref.WeakKeyDictionary(), 0)
    add_beyond_the_budget(server, other, "lock", "first")
    if is_extended:
        other.set("lock", "first", ttl=600)

    caller = contextvars.Context()
    transaction = Transaction(lags, server)
    caller.run(transaction.enter)
    transaction.note_write()
    assert caller.run(own.delete, "lock")
    transaction.prepare()
    return lambda: caller.run(lambda: run_now(end(transaction, Outcome.COMMITTED)))


class Interrupting(Proxy):
    """Calls `action` once, before it forwards a script call that contains one of `names`."""

    def __init__(self, server, *names):
        self.url = f"{server.url}-proxy"
        self.names = names
        self.action = None
        super().__init__(server.socket, f"{server.socket}-proxy")

    def forward(self, piece):
        if any(calls_script(piece, name) for name in self.names) and (action := self.action):
            self.action = None
            action()
        return piece


@pytest.mark.parametrize("follows_miss", [False, True])
def test_delete_repeated_at_commit_spares_a_lock_that_another_client_is_still_acquiring(start, follows_miss):
    server = start()
    with (
        Interrupting(server, b"dcc:added:", b"dcc:gone:o") as proxy,
        open_cache(server.url) as own,
        open_cache(proxy.url, near=None, guard_sets=follows_miss) as other,
    ):
        commit = release_in_a_transaction(server, own, other)
        if follows_miss:
            assert other.get_value("lock") is None
        proxy.action = commit
        assert other.add("lock", "next")
        if proxy.action:
            # An add after a miss writes no record.
            assert follows_miss
            commit()
        assert other.get_value("lock") == "next"


@pytest.mark.parametrize("is_extended", [False, True])
@pytest.mark.parametrize(("refill", "expected"), [("add", "next"), ("put", None)])
def test_delete_repeated_at_commit_spares_a_concurrent_add_but_removes_a_concurrent_put(
    start, is_extended, refill, expected
):
    server = start()
    with (
        Interrupting(server, b"dcc:gone:") as proxy,
        open_cache(proxy.url) as own,
        open_cache(server.url, near=None) as other,
    ):
        commit = release_in_a_transaction(server, own, other, is_extended=is_extended)
        proxy.action = lambda: getattr(other, refill)("lock", "next")
        commit()
        assert proxy.action is None
        assert other.get_value("lock") == expected


def test_over_budget_delete_repeated_at_commit_removes_a_row_that_was_added_after_a_miss(start):
    server = start()
    with open_cache(server.url) as own, open_cache(server.url, near=None, guard_sets=True) as other:
        # The deleted value comes from a set.
        commit = release_in_a_transaction(server, own, other, is_extended=True)
        assert other.get_value("lock") is None
        note_query()
        assert other.add("lock", "from the old row")
        commit()
        assert other.get_value("lock") is None


def test_result_is_not_stored_on_a_fleet_after_an_over_budget_delete_within_the_database_lag(start):
    members = [start(), start()]
    engine = sqlalchemy.create_engine("sqlite://")

    def read():
        with engine.connect() as connection:
            return connection.scalar(sqlalchemy.text("SELECT 1"))

    urls = [member.url for member in members]
    with open_cache(urls) as cache, open_cache(urls) as job:
        wait_until_live(cache)
        wait_until_live(job)
        track_transactions(cache, engine, lag=30)
        job.remove_many([*LONG_KEYS, "deleted"])
        assert not members[0].ask("EXISTS", "dcc:deleted")

        for key in ("deleted", "unchanged"):
            assert cache.get_or_compute(key, read, ttl=60) == 1
        assert ("deleted" in cache, "unchanged" in cache) == (False, True)
    engine.dispose()


@pytest.mark.fault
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


@pytest.mark.parametrize("count", [1, 2], ids=["server", "fleet"])
@pytest.mark.parametrize("version", [None, 7], ids=["clock", "version number"])
def test_compare_and_put_fails_after_an_over_budget_delete_whose_tombstone_has_expired(start, count, version):
    members = [start() for _ in range(count)]
    with open_cache(" ".join(member.url for member in members)) as cache:
        wait_until_live(cache)
        cache.put("session", "valid", version)
        _, timestamp = cache.get("session")

        cache.remove_many(["session", *LONG_KEYS])
        wait_until(lambda: not any(member.ask("EXISTS", "dcc:session") for member in members))

        assert not cache.compare_and_put("session", "revived", timestamp)
        assert "session" not in cache


@pytest.mark.parametrize("version", [None, 7], ids=["clock", "version number"])
def test_delayed_compare_and_put_fails_after_an_over_budget_delete_in_a_cleared_cache(start, version):
    server = start()
    with (
        Interrupting(server, b"revived") as proxy,
        open_cache(server.url) as deleter,
        open_cache(proxy.url, near=None, timeout=30) as cache,
    ):
        cache.clear()
        assert cache.put("session", "valid", version)
        _, timestamp = cache.get("session")

        def delete():
            deleter.remove_many(["session", *LONG_KEYS])
            wait_until(lambda: not server.ask("EXISTS", "dcc:session"))

        proxy.action = delete
        assert not cache.compare_and_put("session", "revived", timestamp)
        assert "session" not in cache


@pytest.mark.parametrize("restored_index", [0, 1])
@pytest.mark.parametrize("version", [None, 7], ids=["clock", "version number after a clear"])
def test_compare_and_put_fails_on_a_deleted_value_that_a_replicas_snapshot_restores(start, restored_index, version):
    members = [start(), start()]
    restored = members[restored_index]
    live = members[1 - restored_index]
    keys = [f"session:{number}" for number in range(20)]
    with open_cache([member.url for member in members]) as cache:
        wait_until_live(cache)
        if version:
            cache.clear()
        assert cache.put_many(dict.fromkeys(keys, "valid"), version) == []
        read = cache.get_many(keys)
        restored.ask("SAVE")
        cache.remove_many([*keys, *LONG_KEYS])
        wait_until(lambda: not live.ask("KEYS", "dcc:session:*"))

        restored.kill()
        restored.start(saved=True)

        assert [key for key in keys if cache.compare_and_put(key, "revived", read[key][1])] == []


@pytest.mark.parametrize("count", [1, 2], ids=["server", "fleet"])
def test_compare_and_put_succeeds_if_the_value_was_only_evicted(start, count):
    members = [start() for _ in range(count)]
    with open_cache(" ".join(member.url for member in members)) as cache:
        wait_until_live(cache)
        cache.put("visits", 1)
        _, timestamp = cache.get("visits")
        for member in members:
            member.ask("DEL", "dcc:visits")

        assert cache.compare_and_put("visits", 2, timestamp)
        assert cache.get_value("visits") == 2


@pytest.mark.parametrize("count", [1, 2], ids=["server", "fleet"])
@pytest.mark.parametrize("is_evicted", [False, True])
def test_compare_and_put_fails_after_another_process_has_cleared_its_tag(start, count, is_evicted):
    members = [start() for _ in range(count)]
    url = " ".join(member.url for member in members)
    with open_cache(url) as cache, open_cache(url) as other:
        wait_until_live(cache)
        wait_until_live(other)
        cache.set("roles", "old", tags=["user"])
        _, timestamp = cache.get("roles")
        for member in members if is_evicted else ():
            member.ask("DEL", "dcc:roles")

        other.clear_tag("user")
        assert not cache.compare_and_put("roles", "new", timestamp)
        assert other.get_value("roles") is None


@pytest.mark.parametrize("count", [1, 2], ids=["server", "fleet"])
@pytest.mark.parametrize("tags", [[], ["user"]], ids=["plain", "tagged"])
@pytest.mark.parametrize("is_evicted", [False, True])
@pytest.mark.parametrize("call", ["compare_and_put", "replace"])
def test_compare_and_put_brings_back_no_value_that_another_process_has_cleared(start, count, tags, is_evicted, call):
    members = [start() for _ in range(count)]
    url = " ".join(member.url for member in members)
    # Without a near cache, only the next heartbeat tells a client of the clear.
    with open_cache(url, near=None) as cache, open_cache(url, near=None) as other:
        wait_until_live(cache)
        wait_until_live(other)
        cache.set("roles", "old", tags=tags)
        _, timestamp = cache.get("roles")

        other.clear()
        for member in members if is_evicted else ():
            member.ask("DEL", "dcc:roles")
        if call == "replace":
            cache.replace("roles", "new")
        else:
            cache.compare_and_put("roles", "new", timestamp)
        assert other.get_value("roles") is None


def test_tombstone_beyond_the_budget_lasts_one_second(start):
    server = start()
    with open_cache(server.url) as cache:
        assert cache.add("lock", "holder")
        assert cache.remove_many(["lock", *LONG_KEYS]) == 1
        assert server.ask("PTTL", "dcc:lock") <= 1000


def test_over_budget_lock_release_leaves_a_short_tombstone_while_a_replica_is_down(start):
    live = start()
    down = start()
    numbers = itertools.count()
    with open_cache([live.url, down.url]) as cache:
        wait_until_live(cache)
        down.kill()

        def leaves_a_brief_tombstone():
            lock = f"lock:{next(numbers)}"
            assert cache.set(lock, "holder")
            assert cache.remove_many([lock, *LONG_KEYS]) == 1
            return live.ask("TTL", f"dcc:{lock}") <= 2

        # At first, the replica may have taken the lock before it failed.
        wait_until(leaves_a_brief_tombstone)


def test_tombstones_of_generation_keys_stay_within_the_budget_while_a_replica_is_down(start):
    live = start()
    down = start()
    with open_cache([live.url, down.url]) as cache:
        wait_until_live(cache)
        down.kill()
        wait_until(lambda: "down" in [server.state for server in cache.servers()])
        cache.remove_many([f"{number:0100}" for number in range(6000)])

    assert len(live.ask("KEYS", "dcc:dcc:tag:*")) < 4000


@pytest.mark.parametrize("replica", [0, 1], ids=["the server that is asked for the budget", "the other server"])
def test_delete_of_an_absent_key_beyond_the_budget_leaves_only_a_hint(start, replica):
    members = {member.url: member for member in (start(), start())}
    # Without a near cache, only the delete or the next heartbeat finds the failure.
    with open_cache(list(members), near=None) as cache:
        wait_until_live(cache)
        by_id = {server.id: members[server.url] for server in cache.servers()}
        down = by_id.pop(cache.owners("absent")[replica])
        (live,) = by_id.values()
        down.kill()
        cache.remove_many(["absent", *LONG_KEYS])

    (hints,) = live.ask("KEYS", "*hints*")
    assert live.ask("HEXISTS", hints, "dcc:absent")
    assert not live.ask("EXISTS", "dcc:absent")


def test_over_budget_delete_leaves_lasting_tombstones_if_one_replica_lacked_the_value(start):
    members = [start(), start()]
    with open_cache([member.url for member in members]) as cache:
        wait_until_live(cache)

        def is_protected():
            cache.set("token", "valid")
            members[1].ask("DEL", "dcc:token")
            assert cache.remove_many(["token", *LONG_KEYS]) == 1
            # A repair gives its copy of a tombstone the full TTL too, but not the original.
            return all(member.ask("TTL", "dcc:token") > 3000 for member in members)

        # A repair can restore the value before the delete.
        wait_until(is_protected)


@pytest.mark.fault
@pytest.mark.parametrize("loses_hints", [False, True], ids=["hints", "lost hints"])
@pytest.mark.parametrize("event", ["restart", "stall", "resize"])
def test_deleted_values_do_not_return_from_a_replica_that_missed_over_budget_deletes(start, event, loses_hints):
    live = start()
    away = start()
    urls = [live.url, away.url]
    revoked = ["revoked:kept", "revoked:evicted", "revoked:replaced"]
    with open_cache(urls) as cache:
        wait_until_live(cache)
        cache.put_many(dict.fromkeys([*revoked, "valid"], "token"))
    away.ask("SAVE")
    live.ask("DEL", "dcc:revoked:evicted")

    away.stop() if event == "stall" else away.kill()
    with open_cache(urls, timeout=1) as job:
        job.set("revoked:replaced", "newer token")
        job.remove_many(revoked + LONG_KEYS)
    if loses_hints:
        assert live.ask("DEL", *live.ask("KEYS", "*hints*"))
    assert live.ask("TTL", "dcc:revoked:kept") > 3000
    # A client that has just started may keep this tombstone too: it does not know since when the replica is away.
    live.ask("PEXPIRE", "dcc:revoked:replaced", 2000)
    wait_until(lambda: live.ask("KEYS", "dcc:revoked:*") == [b"dcc:revoked:kept"])

    away.resume() if event == "stall" else away.start(saved=True)
    with open_cache(urls) as reader:
        assert not reader.get_many(revoked)
        if event == "resize":
            reader.add_server(start().url)
        wait_until(lambda: reader.sync().converged)
        wait_until_live(reader)
        assert set(reader.get_many([*revoked, "valid"], read_quorum="all")) == {"valid"}


@pytest.mark.parametrize("guard_sets", [True, False], ids=["native commands", "script"])
def test_released_lock_beyond_all_budgets_leaves_no_lasting_tombstone(start, guard_sets):
    server = start()
    backend = cachelib.Cache(server.url, guard_sets=guard_sets, timeout=TIMEOUT_SECONDS)
    numbers = itertools.count()

    def ttl_of_released_lock():
        lock = f"lock:{next(numbers)}"
        assert backend.add(lock, 1)
        assert backend.delete(lock)
        return server.ask("PTTL", f"dcc:{lock}")

    def is_gone_at_once():
        # A refusal holds for a second.
        backend.delete_many(*LONG_KEYS)
        return ttl_of_released_lock() <= 1

    with backend.cache:
        assert ttl_of_released_lock() > 1000
        wait_until(is_gone_at_once)
