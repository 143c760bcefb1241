"""Which statements count as writes, and which begin or end a transaction."""

import pytest

from distributed_consistent_cache._transactions.statements import Kind, kind_of

READS = [
    "SELECT 1",
    " /* comment */ -- another\n (select a from t) union (select b from u);",
    'SELECT "t"."update", "t"."delete" FROM "t" WHERE ("t"."id" IN (%s, %s) AND NOT ("t"."into" = %s))',
    "SELECT `insert` FROM t WHERE note = 'please update (now); thanks'",
    'SELECT COUNT(*), COALESCE(SUM("a"), 0), CAST(b AS VARCHAR(10)), c::numeric(10, 2) FROM t',
    "SELECT * FROM t WHERE UPPER(name::text) LIKE UPPER(%s) ESCAPE '\\'",
    "SELECT django_datetime_extract(%s, at), jsonb_array_length(j), ST_Distance(a, b) FROM t",
    "SELECT rank() OVER (PARTITION BY a ORDER BY b), EXISTS(SELECT 1 FROM u) FROM t",
    "WITH RECURSIVE tree(id) AS (SELECT 1) SELECT * FROM tree, (VALUES (1)) AS v(n)",
    "SELECT last_update, deleted_at FROM t",
    "select pg_catalog.version()",
    "SET LOCAL statement_timeout = 100",
    "PRAGMA table_info(t)",
    'RELEASE SAVEPOINT "s1"',
]
WRITES = [
    "INSERT INTO t VALUES (1)",
    "replace into t values (1)",
    "CALL archive(1)",
    "DO $$ BEGIN PERFORM 1; END $$",
    "BEGIN archive(); END;",
    "WITH gone AS (DELETE FROM t RETURNING *) SELECT * FROM gone",
    "SELECT * FROM t FOR UPDATE",
    "SELECT * INTO copy FROM t",
    "SELECT 1; DROP TABLE t",
    "SELECT archive(1)",
    'SELECT "Archive"(1)',
    "SELECT * FROM billing.charge (%s)",
    "SELECT count(*) FROM t WHERE a IN (SELECT archive(b) FROM u)",
    "SELECT json_import(%s), st_book(1)",
    "SELECT nextval('ids')",
    "SELECT pg_advisory_xact_lock(1)",
    "EXPLAIN ANALYZE UPDATE t SET a = 1",
    "SELECT 'it\\'s', archive(), 'x'",
    "SELECT 1 /*!50000 , archive() */",
    "",
    b"SELECT 1",
]
CONTROL = {
    "BEGIN": Kind.BEGIN,
    "begin immediate": Kind.BEGIN,
    "START TRANSACTION ISOLATION LEVEL SERIALIZABLE": Kind.BEGIN,
    "COMMIT;": Kind.COMMIT,
    "END TRANSACTION": Kind.COMMIT,
    "ROLLBACK": Kind.ROLLBACK,
    'SAVEPOINT "s1"': Kind.SAVEPOINT,
    'ROLLBACK TO SAVEPOINT "s1"': Kind.ROLLBACK_TO,
}


@pytest.mark.parametrize("sql", READS)
def test_statement_that_only_reads_is_no_write(sql):
    assert kind_of(sql) is Kind.READ


@pytest.mark.parametrize("sql", WRITES)
def test_statement_that_might_write_is_a_write(sql):
    assert kind_of(sql) is Kind.WRITE


@pytest.mark.parametrize(("sql", "expected"), list(CONTROL.items()))
def test_transaction_control_is_recognized(sql, expected):
    assert kind_of(sql) is expected


def test_write_at_the_end_of_a_long_statement_is_found():
    columns = ", ".join(["lower(name)"] * 50_000)
    assert (kind_of(f"SELECT {columns}"), kind_of(f"SELECT {columns}, archive()")) == (Kind.READ, Kind.WRITE)
