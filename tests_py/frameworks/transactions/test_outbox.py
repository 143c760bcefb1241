"""The example in examples/outbox, on PostgreSQL and a server: changes by raw SQL invalidate cached results."""

import contextlib
import os
import runpy
import subprocess
import sys

import pytest

from distributed_consistent_cache import CacheError
from support import servers
from support.helpers import wait_until
from support.paths import EXAMPLES

from . import postgres

EXAMPLE = EXAMPLES / "outbox"
KEY = "a key for these tests"
ROWS = range(1, 51)
relay = runpy.run_path(str(EXAMPLE / "relay.py"))["relay"]


@pytest.fixture
def database(postgres_port):
    with postgres.connect(postgres_port) as connection:
        connection.execute("CREATE TABLE products (id integer PRIMARY KEY, price integer)")
        connection.execute("INSERT INTO products SELECT id, 0 FROM generate_series(1, %s) AS id", [len(ROWS)])
        connection.execute((EXAMPLE / "outbox.sql").read_text())
        yield connection
        connection.execute("DROP TABLE products, cache_outbox; DROP FUNCTION record_cache_tags")


@pytest.fixture
def own_server():
    server = servers.Server()
    yield server
    server.kill()


@pytest.fixture
def shop(own_server, connect):
    with connect(own_server.url, signing_key=KEY) as cache:
        yield cache


@pytest.fixture
def price(shop, database):
    @shop.memoize(ttl=3600, key=lambda id_: id_, tags=lambda id_: [f"product:{id_}", "products"])
    def price(id_):
        row = database.execute("SELECT price FROM products WHERE id = %s", [id_]).fetchone()
        return row and row[0]

    return price


def waiting(database):
    return database.execute("SELECT count(*) FROM cache_outbox").fetchone()[0]


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("UPDATE products SET price = 5 WHERE id = 1", [5, 0, None]),
        ("UPDATE products SET id = 99 WHERE id = 1", [None, 0, 0]),
        ("DELETE FROM products WHERE id = 1", [None, 0, None]),
        ("INSERT INTO products VALUES (1, 7), (99, 7) ON CONFLICT (id) DO UPDATE SET price = 7", [7, 0, 7]),
        ("TRUNCATE products", [None, None, None]),
    ],
)
def test_statement_invalidates_the_rows_that_it_changes(database, shop, price, statement, expected):
    assert [price(1), price(2), price(99)] == [0, 0, None]
    database.execute(statement)
    assert price(1) == 0
    assert relay(database, shop) > 0
    assert [price(1), price(2), price(99)] == expected
    assert shop.stats().computed == 3 + sum(new != old for new, old in zip(expected, [0, 0, None], strict=True)) + (
        statement.startswith("TRUNCATE")
    )
    assert waiting(database) == 0


def test_transaction_that_commits_late_is_not_skipped(postgres_port, database, shop, price):
    with postgres.connect(postgres_port) as slow, slow.transaction():
        slow.execute("UPDATE products SET price = 1 WHERE id = 1")
        database.execute("UPDATE products SET price = 2 WHERE id = 2")
        assert (relay(database, shop), price(1), price(2)) == (1, 0, 2)
    assert (relay(database, shop), price(1)) == (1, 1)


def test_tags_stay_in_the_outbox_while_the_cache_is_down(database, own_server, shop):
    database.execute("UPDATE products SET price = 1")
    own_server.kill()
    with pytest.raises(CacheError):
        relay(database, shop)
    assert waiting(database) == len(ROWS)
    own_server.start()


@contextlib.contextmanager
def running_relay(postgres_port, server):
    database_url = f"postgresql://tests@127.0.0.1:{postgres_port}/postgres"
    urls = {"DATABASE_URL": database_url, "REDIS_URL": f"{server.url}?socket_timeout=600"}
    process = subprocess.Popen([sys.executable, EXAMPLE / "relay.py"], env=os.environ | urls | {"CACHE_KEY": KEY})
    try:
        yield
    finally:
        process.kill()
        process.wait()


def test_no_row_stays_stale_when_a_relay_is_killed_with_a_batch(postgres_port, database, own_server, price):
    def has_taken_batch():
        query = "SELECT FROM pg_stat_activity WHERE state = 'idle in transaction' AND backend_xid IS NOT NULL"
        return bool(database.execute(query).fetchall())

    with running_relay(postgres_port, own_server):
        database.execute("INSERT INTO products VALUES (0, 0)")
        wait_until(lambda: not waiting(database), seconds=60)
        assert not any(map(price, ROWS))
        # The relay gets no reply to its writes, and the server drops them with the connection.
        own_server.ask("CLIENT", "PAUSE", 600_000, "WRITE")
        database.execute("UPDATE products SET price = id WHERE id > 0")
        wait_until(has_taken_batch, seconds=60)
    own_server.ask("CLIENT", "UNPAUSE")
    assert waiting(database) == len(ROWS)
    with running_relay(postgres_port, own_server):
        wait_until(lambda: list(map(price, ROWS)) == list(ROWS) and not waiting(database), seconds=60)
