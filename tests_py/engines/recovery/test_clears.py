"""A clear removes every write that began before it, and none that began after it returned."""

import os
import time

import pytest

from distributed_consistent_cache import CacheError
from support.helpers import run_background_ticks, wait_until

METADATA = "dcc:~ledger"


@pytest.fixture(params=[1, 3], ids=["single", "fleet"])
def site(request, start):
    return start(request.param)


@pytest.fixture
def clients(site):
    """Two clients. A third seems to be sweeping, so cleared records stay on the servers."""
    clients = site.connect(near=None), site.connect(near=None)
    site.ask("SET", "dcc:~repairs", "another client", "EX", 600)
    return clients


@pytest.mark.parametrize("loss", [("FLUSHALL",), ("HDEL", METADATA, "cleared")], ids=["flush", "eviction"])
def test_later_writes_survive_when_the_clear_record_is_lost_and_stored_again(site, style, loss):
    old = site.connect()
    old.set("page", "old")
    style.run(style.of(old).clear())
    site.ask(*loss)

    new = site.connect(near=None)
    assert (new.set("session", "ada"), new.add("lock", 1), new.incr("count"), new.incr("count")) == (True, True, 1, 2)
    run_background_ticks(old, 2)
    wait_until(lambda: all(site.ask("HGET", METADATA, "cleared")))
    run_background_ticks(new)

    for cache in (old, new):
        assert [cache.get_value(key) for key in ("page", "session", "lock", "count")] == [None, "ada", 1, 2]


class LateClear:
    """A clear that the servers refuse until `arrive`."""

    def __init__(self, site, connect):
        self._site = site
        site.ask("ACL", "SETUSER", "deploy", "on", ">secret", "~*", "+@all")
        urls = [f"unix://deploy:secret@{server.socket}" for server in site.servers]
        self._deploy = connect(urls, replicas=len(urls))

    def fail(self, seconds=1):
        """Call `clear`, and then let time pass: a clear covers a little more than the past, for clocks that differ."""
        self._site.ask("ACL", "SETUSER", "deploy", "-evalsha", "-eval")
        with pytest.raises(CacheError):
            self._deploy.clear()
        raised_us = self._deploy.now()
        wait_until(lambda: self._deploy.now() > raised_us + seconds * 1_000_000)

    def arrive(self):
        self._site.ask("ACL", "SETUSER", "deploy", "+@all")
        assert self._deploy.wait_for_invalidations(60)

    def epochs(self):
        return self._deploy.stats().epochs["late_clear"]


def test_retried_clear_spares_what_was_written_after_it_raised(site, connect):
    clear = LateClear(site, connect)
    worker = site.connect(near=None)
    worker.set("page", "old")
    clear.fail()
    worker.set("session", "ada")

    clear.arrive()
    wait_until(lambda: worker.get_value("page") is None)
    assert worker.get_value("session") == "ada"


def month_ago_us():
    return int(time.time() - 30 * 86_400) * 1_000_000


def test_retried_clear_spares_a_later_put_of_a_row_with_an_old_time(site, connect):
    clear = LateClear(site, connect)
    worker = site.connect(near=None)
    worker.set("page", "old")
    clear.fail()
    worker.put("row", "Ada", month_ago_us())

    clear.arrive()
    wait_until(lambda: worker.get_value("page") is None)
    assert worker.get_value("row") == "Ada"


@pytest.mark.parametrize("first", [1, month_ago_us()], ids=["version", "time"])
@pytest.mark.parametrize("is_one_client", [False, True])
def test_replay_of_writes_from_before_a_clear_spares_later_values_with_lower_timestamps(site, first, is_one_client):
    worker = site.connect(near=None)
    operator = worker if is_one_client else site.connect(near=None)
    run_background_ticks(worker, 2)
    worker.put("put", "before", first + 4)
    worker.remove("removed", first + 4)
    operator.clear()
    assert operator.put_many({"put": "restored", "removed": "restored"}, first) == []

    site.restart_with_unknown_checkpoints()
    wait_until(lambda: worker.stats().journal["replays"] >= 2)
    assert worker.wait_for_invalidations(60)
    wait_until(lambda: len(operator.get_many(["put", "removed"])) == 2)


@pytest.mark.parametrize("call", ["put", "remove"])
@pytest.mark.parametrize("is_before_clear", [False, True])
def test_failed_write_with_an_explicit_timestamp_is_retried_only_if_it_came_after_the_last_clear(
    site, connect, call, is_before_clear
):
    site.ask("ACL", "SETUSER", "worker", "on", ">secret", "~*", "+@all")
    worker = connect([f"unix://worker:secret@{server.socket}" for server in site.servers], replicas=len(site.servers))
    operator = site.connect(near=None)
    changed = month_ago_us()
    worker.put("row", "first", changed)

    def reload():
        operator.clear()
        assert operator.put("row", "restored", changed)

    if not is_before_clear:
        reload()
    site.ask("ACL", "SETUSER", "worker", "off")
    site.ask("CLIENT", "KILL", "USER", "worker")
    with pytest.raises(CacheError):
        worker.put("row", os.urandom(20_000), changed + 5) if call == "put" else worker.remove("row", changed + 5)
    if is_before_clear:
        reload()

    site.ask("ACL", "SETUSER", "worker", "on")
    assert worker.wait_for_invalidations(60)
    # The retry needs only a majority, and the operator may not know yet that the third replica lags.
    assert operator.get("row", read_quorum="all")[0] == ("restored" if is_before_clear else None)


@pytest.mark.parametrize("first", [1, month_ago_us()], ids=["version", "time"])
def test_put_many_with_the_callers_timestamps_needs_few_commands_after_a_clear(start, first):
    site = start(1)
    cache = site.connect(near=None)
    cache.clear()
    site.ask("CONFIG", "RESETSTAT")

    for load in range(2):
        assert cache.put_many((f"row:{row}", load, first + row * 37 % 100 + load) for row in range(500)) == []
    assert site.calls("set") < 50


@pytest.mark.fault
def test_retried_clear_also_removes_results_and_counters_derived_from_cleared_values(site, connect):
    clear = LateClear(site, connect)
    worker = site.connect(near=None)
    worker.set("price", "old")
    worker.incr("visits", 1000)
    read_us = worker.now()

    worker.get_or_compute("slow result", lambda: clear.fail(seconds=5) or "old", ttl=600)
    worker.get_or_compute("result of a cleared value", lambda: worker.get_value("price"), ttl=600)
    if len(site.servers) == 1:
        # A fleet dates such a put by its arrival.
        assert worker.put("slow put", "old", read_us)
    assert [worker.incr("visits"), worker.incr("new counter"), worker.incr("new counter")] == [1001, 1, 2]

    clear.arrive()
    wait_until(lambda: worker.get_value("price") is None)
    run_background_ticks(worker, 2)
    cleared = ["slow result", "result of a cleared value", "slow put", "visits"]
    for reader in (worker, site.connect()):
        assert [key for key in cleared if reader.get_value(key) is not None] == []
        assert reader.get_value("new counter") == 2


def test_retried_clear_removes_an_old_counter_that_compare_and_put_has_updated_since(site, connect):
    clear = LateClear(site, connect)
    worker = site.connect(near=None)
    # No script adds to such a number.
    large = 2**70
    worker.set("price", "old")
    worker.set("total", large)

    clear.fail()
    assert [worker.incr(key, large) // large for key in ("total", "total", "new", "new")] == [2, 3, 1, 2]

    clear.arrive()
    wait_until(lambda: worker.get_value("price") is None)
    assert (worker.get_value("total"), worker.get_value("new")) == (None, 2 * large)
    assert clear.epochs() > 0


@pytest.mark.parametrize("is_retried", [False, True])
def test_set_leaves_no_value_if_another_client_has_cleared_the_cache_since_its_miss(start, connect, is_retried):
    site = start(1)
    worker = site.connect(near=None, guard_sets=True)
    worker.set("price", "old")
    assert worker.get_value("page") is None

    if is_retried:
        clear = LateClear(site, connect)
        clear.fail()
        assert worker.set("page", "old")
        clear.arrive()
    else:
        site.connect().clear()
        assert not worker.set("page", "old")

    wait_until(lambda: worker.get_value("price") is None)
    assert worker.get_value("page") is None


def test_first_write_after_a_clear_of_another_client_is_sent_once(start):
    site = start(1, "--slowlog-log-slower-than", "0", "--slowlog-max-len", "10000")
    cache, other = site.connect(near=None), site.connect(near=None)
    other.clear()
    site.ask("SLOWLOG", "RESET")

    assert cache.set("key", 1)
    commands = [entry[3] for entry in site.servers[0].ask("SLOWLOG", "GET", 10_000)]
    assert sum(command[0] == b"EVALSHA" and b"dcc:key" in command for command in commands) == 1


FIRST_WRITES = {
    "put of a lower version": (lambda cache: cache.put("key", 2, 3), True, 2),
    "incr": (lambda cache: cache.incr("key"), 1, 1),
    "compare_and_put": (lambda cache: cache.compare_and_put("key", 2, 7), False, None),
    "add": (lambda cache: cache.add("key", 2), True, 2),
    "delete": (lambda cache: cache.delete("key"), False, None),
    "touch": (lambda cache: cache.touch("key", 600), False, None),
}


@pytest.mark.parametrize("name", FIRST_WRITES)
def test_first_write_after_a_clear_of_another_client_finds_no_value(start, name):
    write, result, value = FIRST_WRITES[name]
    site = start(1)
    site.ask("SET", "dcc:~repairs", "another client", "EX", 600)
    cache, other = site.connect(near=None), site.connect(near=None)
    cache.put("key", 100, 7)
    other.clear()

    assert write(cache) == result
    assert other.get_value("key") == value


def test_counter_restarts_after_a_clear_of_another_client(clients):
    cache, other = clients
    assert [cache.incr("count", 10), cache.incr("count", 10)] == [10, 20]
    other.clear()

    assert [cache.incr("count"), other.incr("count")] == [1, 2]


def test_computation_that_overlaps_a_clear_of_another_client_is_not_stored(clients):
    cache, other = clients

    assert cache.get_or_compute("page", lambda: other.clear() or "old", ttl=600) == "old"
    assert other.get_value("page") is None


def test_value_that_was_read_before_a_clear_of_another_client_is_rejected(clients):
    cache, other = clients
    read_us = cache.now()
    other.clear()

    assert not cache.put("row", "old", read_us)
    assert other.get_value("row") is None


def test_cache_neither_lists_nor_clears_one_with_a_longer_prefix(site, tmp_path):
    shop, sessions = site.connect(prefix="shop:"), site.connect(prefix="shop:sessions:", near=None)
    sessions.set("ada", 1)
    # The second name only looks like a metadata key.
    shop.put_many({"page": 1, "pa~ledger": 2})

    assert (sorted(shop), len(shop), list(sessions)) == (["page", "pa~ledger"], 2, ["ada"])
    assert shop.save(tmp_path / "snapshot").entries == 2

    shop.clear()
    wait_until(lambda: run_background_ticks(shop) or not any(site.ask("KEYS", "shop:pa*")))
    assert sessions.get_value("ada") == 1


def test_fleet_repair_keeps_the_entries_of_another_cache_with_a_longer_prefix(start):
    site = start(3)
    shop, sessions = (site.connect(prefix=prefix, replicas=1, near=None) for prefix in ("shop:", "shop:sessions:"))
    values = {f"user{number}": number for number in range(30)}
    sessions.put_many(values)
    run_background_ticks(sessions)

    shop.set("page", 1)
    shop.sync()
    assert {key: sessions.get_value(key) for key in values} == values
