"""The oracle and the database, on histories that are written out."""

import pytest

from guarantee import oracle
from guarantee.database import KINDS, Database, Invalidation
from guarantee.oracle import Event, Read, Result, old_rows

# Version 0 of row 0 was invalidated at time 10.
MADE = [[Invalidation(10.0, raised=False)]]


def test_an_old_row_counts_only_if_its_read_began_after_the_bound():
    within, after, current = Read("a", 0, 12.0, 0, 5.0), Read("a", 0, 12.1, 0, 5.0), Read("a", 0, 20.0, 1, 11.0)
    assert old_rows([within, current], MADE) == []
    assert [row.reads for row in old_rows([within, after, current], MADE)] == [[after]]


def test_a_later_invalidation_does_not_restart_the_bound():
    made = [[Invalidation(10.0, raised=False), Invalidation(12.0, raised=False)]]
    reads = [Read("a", 0, 13.0, 0, 5.0), Read("a", 0, 13.0, 1, 11.0)]
    assert [row.reads for row in old_rows(reads, made)] == [reads[:1]]


@pytest.mark.parametrize(
    ("computed_at", "raised", "cause"),
    [
        (5.0, False, oracle.UNDONE),
        (5.0, True, oracle.FAILED_CALL),
        (11.0, False, oracle.LATE_FILL),
        (14.0, False, oracle.SHARED_COMPUTATION),
    ],
)
def test_an_old_row_is_described_with_its_cause_and_the_last_fault(computed_at, raised, cause):
    [row] = old_rows([Read("a", 0, 13.0, 0, computed_at)], [[Invalidation(10.0, raised)]])
    assert row.describe([Event(11.0, "the kill"), Event(12.5, "the restart"), Event(20.0, "the kill")]) == (
        f"remove, row 0 v0, {cause}: invalidated before any fault; first read 0.50 s after the restart; "
        "age 3.00 to 3.00 s; 1 reads by a"
    )


def test_a_read_is_a_hit_only_if_its_value_was_computed_before_it_began():
    reads = [Read("a", 0, 1.0, 0, 1.5), Read("a", 0, 2.0, 0, 1.5), Read("a", 1, 9.0, 0, 9.5)]
    result = Result(reads, [], [], ended_at=10.0)
    assert result.hit_rates == dict.fromkeys(KINDS, 0) | {"remove": 0.5}
    assert result.final_hit_rate == 0


def test_the_database_lists_only_completed_invalidations(tmp_path):
    writer, reader = Database(tmp_path / "rows"), Database(tmp_path / "rows")
    writer.record(3, writer.update(3), Invalidation(10.0, raised=True))
    writer.update(3)
    assert (reader.select(3), reader.invalidations(3)) == (2, [Invalidation(10.0, raised=True)])
    assert (reader.select(4), reader.invalidations(4)) == (0, [])
