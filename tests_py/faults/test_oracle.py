"""The oracle and the log, on histories that are written out."""

import pytest

from distributed_consistent_cache import CacheError
from faults import oracle
from faults.history import Call, Fault, History, Log
from faults.oracle import Oracle
from faults.replicas import Replicas


def put(began, rank, **fields):
    return Call("writer", "put", "key", began, began + 1, rank, copies=2)._replace(**fields)


def read(began, rank, **fields):
    return Call("reader", "read", "key", began, began + 1, rank)._replace(**fields)


WRITES = [put(0, 1), put(10, 2, copies=0, error="timeout"), put(20, 3), put(22, 4), put(0, 9, key="other")]


@pytest.mark.parametrize(
    ("call", "rules", "lags"),
    [
        pytest.param(read(15, 1, origin=("key", 1)), [], [], id="a failed put need not show"),
        pytest.param(read(19, 2, origin=("key", 2)), [], [], id="a failed put may show late"),
        pytest.param(read(23, 1), [], [2], id="at the bound"),
        pytest.param(read(23.5, 1), ["stale"], [2.5], id="a later write does not restart the bound"),
        pytest.param(read(23.5, 2), ["stale"], [2.5], id="a failed put must not hide a newer one"),
        pytest.param(read(23.5, 3), [], [0.5], id="within the bound of the later write"),
        pytest.param(read(30, 4), [], [], id="current"),
        pytest.param(read(30, 0), [], [], id="a miss"),
        pytest.param(read(30, 5, origin=("key", 5)), ["invented"], [], id="never written"),
        pytest.param(read(5, 3, origin=("key", 3)), ["invented"], [], id="written later"),
        pytest.param(read(5, 9, origin=("other", 9)), ["invented"], [], id="of another key"),
        pytest.param(read(30, 5, origin=("key", 4)), ["invented"], [], id="with another timestamp"),
        pytest.param(read(22, 1, client="writer"), ["own write"], [1], id="overwritten by the same client"),
    ],
)
def test_a_read_is_judged_by_the_acknowledged_writes_before_it(call, rules, lags):
    judge = Oracle([*WRITES, call])
    assert ([violation.rule for violation in judge.violations()], judge.lags()) == (rules, lags)


@pytest.mark.parametrize(
    ("computed_at", "error", "cause"),
    [
        (5, None, oracle.UNDONE),
        (5, "timeout", oracle.FAILED_CALL),
        (11, None, oracle.LATE_FILL),
        (14, None, oracle.SHARED_COMPUTATION),
    ],
)
def test_an_old_row_is_described_with_its_cause_and_the_faults_before_it(computed_at, error, cause):
    stale, write = read(13, 1, computed_at=computed_at), put(9, 2, error=error)
    [violation] = Oracle([stale, write]).violations()
    text = violation.describe([Fault("kill", 11, 12.5, server=1), Fault("later", 20, 21)])
    assert text == f"stale ({cause}): {stale}\n    ignores {write}\n    +1.00 to +2.50 s: kill, server 1"


def test_a_read_is_a_hit_only_if_its_value_was_computed_before_it_began():
    assert [one.is_hit for one in (read(1, 1, computed_at=1.5), read(2, 1, computed_at=1.5), read(2, 0))] == [0, 1, 0]


def in_fleet(*records, before=4, after=(4, 4)):
    """The oracle after puts of ranks 2 and 4. Servers 0 and 1 own the key, and have these ranks at the end."""
    calls = [put(0, 2), put(1, 4), *(record for record in records if isinstance(record, Call))]
    faults = [record for record in records if isinstance(record, Fault)]
    replicas = Replicas(2, faults, [{"key": before}, {}, {}], [{"key": after[0]}, {"key": after[1]}, {}])
    return Oracle(calls, replicas=replicas)


def broken(*records, **contents):
    return {violation.rule for violation in in_fleet(*records, **contents).violations()}


STALE, MISS = read(100, 2), read(100, 0)
KILLS = [Fault("kill", 5, 6, server, loses_data=True) for server in (0, 1)]


def test_each_rule_of_a_fleet_is_checked():
    assert broken() == broken(read(100, 4)) == broken(read(3, 2)) == set()
    assert broken(STALE) == {"stale"}
    assert broken(MISS) == {"missed"}
    assert broken(MISS, Fault("pause", 98, 99, server=0)) == {"missed"}, "a quarantine is no reason for a miss"
    remove = put(5, 5, action="remove")
    assert broken(MISS, remove._replace(copies=0)) == broken(MISS, remove, before=5, after=(5, 5)) == set()
    attempt = put(98.5, 6, copies=0, is_large=True)
    assert broken(MISS, attempt) == set(), "a large put that failed may remove the older value"
    assert broken(MISS, attempt._replace(is_large=False)) == {"missed"}
    assert broken(MISS, attempt, attempt._replace(copies=2), before=6, after=(6, 6)) == {"missed"}
    assert broken(put(100, 3)) == {"newest wins"}
    assert broken(after=(4, 2)) == {"diverged"}
    assert broken(after=(2, 2)) == {"regressed", "lost"}


def test_a_fleet_is_held_only_to_writes_that_a_reachable_server_certainly_kept():
    assert broken(STALE, KILLS[0]) == {"stale"}
    assert broken(STALE, *KILLS) == set()
    assert (in_fleet(STALE, KILLS[0]).lags(), in_fleet(STALE, *KILLS).lags()) == ([98], [])
    assert broken(before=2, after=(2, 2)) == {"lost"}
    assert broken(*KILLS, before=2, after=(2, 2)) == set()
    partition = Fault("partition", 99, 100, server=1, client="reader")
    assert broken(STALE, KILLS[0], partition) == set()
    assert broken(STALE, KILLS[0], partition._replace(client="another")) == {"stale"}
    # If server 0 was silent while one server took the write, that was server 1.
    one_copy, pause = put(20, 6, copies=1), Fault("pause", 9, 41, server=0, silent=(10, 40))
    later_kill = KILLS[0]._replace(began=50, ended=60)
    assert broken(one_copy, before=2) == broken(one_copy, pause, before=2) == {"lost"}
    assert broken(one_copy, later_kill, before=2) == set()
    assert broken(one_copy, later_kill, pause, before=2) == {"lost"}


def test_the_history_has_a_write_from_its_start_and_no_unfinished_line(tmp_path):
    log, history = Log(tmp_path, "writer"), History(tmp_path)
    with log.file:
        with log.call("put", ["key"], rank=1):
            history.update()
            assert [(call.rank, call.error) for call in history.calls] == [(1, None)]
            raise CacheError("timeout")
        log.file.write(b'["Call", "wri')
    history.update()
    assert [(call.copies, call.error) for call in history.calls] == [(0, None), (0, "CacheError('timeout')")]
