"""One row with a counter, behind the same interface for each framework."""

import contextlib
import sqlite3
from concurrent.futures import ThreadPoolExecutor

import sqlalchemy as sa
from django.conf import settings
from django.db import connections, transaction
from psycopg import IsolationLevel
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from distributed_consistent_cache.contrib import django as for_django
from distributed_consistent_cache.contrib import sqlalchemy as for_sqlalchemy

from . import postgres

READ, WRITE = "SELECT value FROM counter", "UPDATE counter SET value = value + 1"
SCHEMA = "CREATE TABLE counter (id integer PRIMARY KEY, value integer); INSERT INTO counter VALUES (1, 0);"
LEVELS = ("read_committed", "repeatable_read")


class Base(DeclarativeBase):
    pass


class Counter(Base):
    __tablename__ = "counter"
    id: Mapped[int] = mapped_column(primary_key=True)
    value: Mapped[int]


class RollbackError(Exception):
    """Makes a block roll back."""


def create_sqlite(path):
    with contextlib.closing(sqlite3.connect(path)) as connection:
        # In WAL mode a transaction reads from a snapshot, and does not block a writer.
        connection.executescript(f"PRAGMA journal_mode = WAL; {SCHEMA}")
    return str(path)


def create_postgres(port):
    with postgres.connect(port) as connection:
        connection.execute(SCHEMA)
    return port


def django_settings(kind, address):
    """Return an entry of DATABASES. address: a file or a port."""
    if kind == "sqlite":
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": address}
    server = {"HOST": "127.0.0.1", "PORT": address, "USER": "tests", "NAME": "postgres"}
    options = {"isolation_level": IsolationLevel[kind.upper()]}
    return {"ENGINE": "django.db.backends.postgresql", "OPTIONS": options, **server}


def make_engine(kind, address, create=sa.create_engine, sqlite_driver="sqlite"):
    if kind == "mysql":
        return create(f"mysql+pymysql://root@/shop?unix_socket={address}")
    if kind != "sqlite":
        url = f"postgresql+psycopg://tests@127.0.0.1:{address}/postgres"
        return create(url, isolation_level=kind.upper().replace("_", " "))
    # By default sqlite3 begins no transaction for a SELECT or a SAVEPOINT.
    engine = create(f"{sqlite_driver}:///{address}", connect_args={"isolation_level": None})
    sa.event.listen(getattr(engine, "sync_engine", engine), "begin", lambda begun: begun.exec_driver_sql("BEGIN"))
    return engine


class Database:
    """`transaction()` yields an object with `run(sql)` and `savepoint()`."""

    def __init__(self, kind):
        self.kind, self.has_snapshots = kind, kind != "read_committed"
        self.thread = ThreadPoolExecutor(1)

    def elsewhere(self, function, *args):
        """Call a function in another thread, which has its own connection."""
        return self.thread.submit(function, *args).result(60)

    def call(self, function):
        """Call a function with a new transaction."""
        with self.transaction() as current:
            return function(current)

    @contextlib.contextmanager
    def rolled_back(self):
        with contextlib.suppress(RollbackError), self.transaction() as current:
            yield current
            raise RollbackError

    def value(self):
        return self.call(lambda current: current.run(READ))


class Django(Database):
    """The alias of the database is its kind. Django is configured by the caller."""

    def __init__(self, kind):
        super().__init__(kind)
        assert kind in settings.DATABASES

    def track(self, cache, **options):
        for_django.track_transactions(cache, **options)

    @contextlib.contextmanager
    def transaction(self):
        with transaction.atomic(self.kind):
            yield self

    savepoint = transaction

    def run(self, sql):
        with connections[self.kind].cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone()[0] if cursor.description else None

    def close(self):
        self.elsewhere(connections.close_all)
        self.thread.shutdown()
        connections.close_all()


class SQLAlchemy(Database):
    def __init__(self, kind, address, opener):
        """opener: returns a session or a connection of an engine."""
        super().__init__(kind)
        self.engine, self.opener = make_engine(kind, address), opener

    def track(self, cache, **options):
        for_sqlalchemy.track_transactions(cache, self.engine, **options)

    @contextlib.contextmanager
    def transaction(self):
        with self.opener(self.engine) as owner, owner.begin():
            yield _SQLAlchemyTransaction(owner)

    def close(self):
        self.thread.shutdown()
        self.engine.dispose()


class _SQLAlchemyTransaction:
    def __init__(self, owner):
        self.owner, self.savepoint = owner, owner.begin_nested

    def run(self, sql):
        result = self.owner.execute(sa.text(sql))
        return result.scalar() if result.returns_rows else None
