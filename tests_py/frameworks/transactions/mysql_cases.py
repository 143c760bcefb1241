"""Django and SQLAlchemy on the MySQL or MariaDB at DCC_TEST_MYSQL_SOCKET. The row and the key "row" start as 0."""

import asyncio
import contextlib
import os
from concurrent.futures import ThreadPoolExecutor

import django
import pymysql
import pytest
import sqlalchemy as sa
from django.conf import settings
from django.db import connections
from pymysql.constants.SERVER_STATUS import SERVER_STATUS_IN_TRANS
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from distributed_consistent_cache import Cache
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions

from .databases import READ, WRITE, Counter, Django, SQLAlchemy
from .races import memoized_read

SOCKET = os.environ["DCC_TEST_MYSQL_SOCKET"]
ERRORS = (django.db.Error, sa.exc.DBAPIError)
TRUNCATE = "TRUNCATE TABLE scratch"

only_django = pytest.mark.parametrize("db", ["django"], indirect=True)


@pytest.fixture(scope="module", autouse=True)
def _site():
    with pymysql.connect(unix_socket=SOCKET, user="root") as connection:
        connection.query("CREATE DATABASE shop")
        connection.query("CREATE TABLE shop.counter (id int PRIMARY KEY, value int)")
        connection.query("CREATE TABLE shop.scratch (id int PRIMARY KEY)")

    pymysql.install_as_MySQLdb()
    database = {"ENGINE": "django.db.backends.mysql", "HOST": SOCKET, "USER": "root", "NAME": "shop"}
    settings.configure(DATABASES={"default": {}, "mysql": database})
    django.setup()


@pytest.fixture(autouse=True)
def other():
    """An untracked connection."""
    with pymysql.connect(unix_socket=SOCKET, user="root", database="shop", autocommit=True) as connection:
        connection.query("REPLACE INTO counter VALUES (1, 0)")
        connection.query("DELETE FROM scratch")
        yield connection


@pytest.fixture
def cache():
    with Cache(nodes=1) as cache:
        cache.set("row", 0)
        yield cache


@pytest.fixture(params=["django", "session", "connection"])
def db(request, cache):
    opener = {"session": Session, "connection": sa.Engine.connect}.get(request.param)
    with contextlib.closing(SQLAlchemy("mysql", SOCKET, opener) if opener else Django("mysql")) as db:
        db.track(cache)
        yield db


def write(current, cache, value=1):
    current.run(WRITE)
    cache.set("row", value)


def lock_scratch_rows(other):
    """InnoDB resolves a deadlock against the transaction with fewer changes, so this one makes many."""
    other.begin()
    other.cursor().executemany("INSERT INTO scratch VALUES (%s)", [(number,) for number in range(50)])


@pytest.mark.parametrize("sql", ["SELECT absent FROM counter", "INSERT INTO counter VALUES (1, 0)", "DROP nonsense"])
@pytest.mark.parametrize(("block", "expected"), [("transaction", 1), ("rolled_back", 0)])
def test_caught_error_undoes_only_its_statement(db, cache, sql, block, expected):
    with getattr(db, block)() as current:
        write(current, cache)
        with pytest.raises(ERRORS):
            current.run(sql)
    assert (db.value(), cache.get_value("row")) == (expected, expected)


def test_set_survives_a_caught_row_lock_error_unless_the_database_rolls_back(db, cache, other):
    lock_scratch_rows(other)
    with db.transaction() as current:
        rolls_back = current.run("SELECT @@innodb_rollback_on_timeout")
        write(current, cache)
        with pytest.raises(ERRORS, match=r"1205|3572"):
            current.run("SELECT id FROM scratch FOR UPDATE NOWAIT")
    assert (db.value(), cache.get_value("row")) == ((0, None) if rolls_back else (1, 1))


def test_commit_after_a_caught_deadlock_deletes_the_key(db, cache, other):
    lock_scratch_rows(other)
    with db.transaction() as current:
        write(current, cache)
        waiting = db.thread.submit(other.query, WRITE)
        with pytest.raises(ERRORS, match="1213"):
            current.run("SELECT id FROM scratch FOR UPDATE")
        waiting.result(60)
        other.rollback()
    assert (db.value(), cache.get_value("row")) == (0, None)


@pytest.mark.parametrize("sql", [TRUNCATE, "ALTER TABLE scratch COMMENT 'a'", "LOCK TABLES counter WRITE", "BEGIN"])
def test_implicit_commit_stores_the_earlier_set_and_not_the_later_one(db, cache, sql):
    with db.rolled_back() as current:
        write(current, cache)
        current.run(sql)
        assert db.elsewhere(cache.get_value, "row") == 1
        write(current, cache, 2)
    assert (db.value(), cache.get_value("row")) == (1, 1)


def test_invalidation_is_repeated_at_the_implicit_commit_and_at_the_last(db, cache):
    read, invalidate = memoized_read(cache)
    with db.transaction() as current:
        current.run(WRITE)
        invalidate()
        assert db.elsewhere(db.call, read) == 0
        current.run(TRUNCATE)
        assert db.elsewhere(db.call, read) == 1
        current.run(WRITE)
    assert db.call(read) == 2


@pytest.mark.parametrize("sql", ["DROP TABLE absent", "EXECUTE hidden"])
def test_rollback_deletes_a_key_that_was_set_before_a_statement_that_may_commit_implicitly(db, cache, sql):
    with db.rolled_back() as current:
        current.run(f"PREPARE hidden FROM '{TRUNCATE}'")
        write(current, cache)
        with contextlib.suppress(*ERRORS):
            current.run(sql)
    assert (db.value(), cache.get_value("row")) == (1, None)


def test_temporary_table_commits_nothing(db, cache):
    with db.rolled_back() as current:
        write(current, cache)
        current.run("CREATE TEMPORARY TABLE draft (id int)")
    assert (db.value(), cache.get_value("row")) == (0, 0)


def test_autocommit_that_sql_turns_on_commits_each_write(db, cache):
    with db.rolled_back() as current:
        write(current, cache)
        current.run("SET autocommit = 1")
        assert db.elsewhere(cache.get_value, "row") == 1
        write(current, cache, 2)
    assert (db.value(), cache.get_value("row")) == (2, 2)


@only_django
def test_turning_djangos_autocommit_on_commits_and_stores_the_deferred_set(db, cache):
    connections["mysql"].set_autocommit(False)
    write(db, cache)
    connections["mysql"].set_autocommit(True)
    assert (db.value(), cache.get_value("row")) == (1, 1)


@only_django
@pytest.mark.parametrize("sql", ["SET autocommit = 0", "START TRANSACTION WITH CONSISTENT SNAPSHOT"])
def test_transaction_that_django_does_not_know_of_is_tracked(db, cache, sql):
    db.run(sql)
    write(db, cache)
    db.run("ROLLBACK")
    assert (db.value(), cache.get_value("row")) == (0, 0)


@pytest.mark.parametrize("db", ["session"], indirect=True)
def test_implicit_commit_does_not_store_the_value_of_an_unflushed_change(db, cache):
    with Session(db.engine, autoflush=False) as session:
        session.get(Counter, 1).value = 1
        cache.set("row", 1)
        session.execute(sa.text(TRUNCATE))
    assert (db.value(), cache.get_value("row")) == (0, None)


@pytest.mark.parametrize("db", ["session", "connection"], indirect=True)
@pytest.mark.parametrize(("first", "expected"), [("SELECT 1", 1), ("BEGIN", 0)])
def test_autocommit_of_the_driver_is_noticed(db, cache, first, expected):
    db.engine = sa.create_engine(db.engine.url, connect_args={"autocommit": True})
    db.track(cache)
    with db.rolled_back() as current:
        current.run(first)
        write(current, cache)
    assert (db.value(), cache.get_value("row")) == (expected, expected)


@pytest.mark.parametrize("case", ["autocommit", "implicit commit", "caught error"])
def test_async_session_stores_the_committed_value(cache, other, case):
    async def main():
        arguments = {"unix_socket": SOCKET, "autocommit": case == "autocommit"}
        engine = create_async_engine("mysql+aiomysql://root@/shop", connect_args=arguments)
        track_transactions(cache, engine)

        async with AsyncSession(engine) as session:
            await session.execute(sa.text(WRITE))
            cache.set("row", 1)
            if case == "implicit commit":
                await session.execute(sa.text(TRUNCATE))
            elif case == "caught error":
                lock_scratch_rows(other)
                with pytest.raises(ERRORS):
                    await session.execute(sa.text("SELECT id FROM scratch FOR UPDATE NOWAIT"))
                await session.commit()
        await engine.dispose()

    asyncio.run(main())
    assert cache.get_value("row") == 1


class LikeMySQLConnector:
    """A connection whose `autocommit` is a query, as in mysql-connector."""

    get_autocommit = None

    def __init__(self, *, autocommit):
        self.real = pymysql.connect(unix_socket=SOCKET, user="root", database="shop", autocommit=autocommit)
        self.queries = 0

    def __getattr__(self, name):
        return getattr(self.real, name)

    @property
    def autocommit(self):
        self.queries += 1
        with self.real.cursor() as cursor:
            cursor.execute("SELECT @@session.autocommit")
            return cursor.fetchone()[0] == 1

    @property
    def in_transaction(self):
        return bool(self.real.server_status & SERVER_STATUS_IN_TRANS)


@pytest.mark.parametrize("autocommit", [False, True])
@pytest.mark.parametrize("change", ["statement", "driver"])
def test_autocommit_mode_of_mysql_connector_is_queried_again_only_after_it_changes(cache, autocommit, change):
    driver = LikeMySQLConnector(autocommit=autocommit)
    engine = sa.create_engine("mysql+pymysql://", creator=lambda: driver)
    track_transactions(cache, engine)

    def set_survives_rollback():
        cache.set("row", 0)
        with engine.connect() as connection:
            for _ in range(3):
                connection.exec_driver_sql(WRITE)
            cache.set("row", 1)
        return cache.get_value("row") == 1

    assert [set_survives_rollback() for _ in range(3)] == [autocommit] * 3
    assert driver.queries == 1

    if change == "statement":
        with engine.connect() as connection:
            connection.exec_driver_sql(f"SET autocommit = {int(not autocommit)}")
    else:
        driver.real.autocommit(not autocommit)
        assert not set_survives_rollback()
        assert cache.get_value("row") == (0 if autocommit else None)

    assert set_survives_rollback() is not autocommit
    assert driver.queries == 2
    engine.dispose()


@pytest.mark.parametrize("opener", [sa.Engine.connect, Session])
@pytest.mark.parametrize("use_pure", [False, True])
def test_transaction_is_tracked_if_an_isolation_level_overrides_the_autocommit_of_mysql_connector(
    cache, other, opener, use_pure
):
    arguments = {"unix_socket": SOCKET, "autocommit": True} | ({"use_pure": True} if use_pure else {})
    engine = sa.create_engine("mysql+mysqlconnector://root@/shop", connect_args=arguments)
    track_transactions(cache, engine)
    with engine.connect() as connection:
        connection.execute(sa.text(READ))

    with opener(engine.execution_options(isolation_level="REPEATABLE READ")) as owner:
        owner.execute(sa.text(READ))
        other.query(WRITE)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(cache.delete, "result").result()
        assert cache.get_or_compute("result", lambda: owner.scalar(sa.text(READ)), ttl=600) == 0

        owner.execute(sa.text(WRITE))
        cache.set("row", 2)
        owner.rollback()

    engine.dispose()
    assert (cache.get_value("row"), cache.get_value("result")) == (0, None)
