"""The usual ways to set up SQLAlchemy's sessions and engines, and the private APIs that tracking relies on."""

import asyncio
import contextlib
import contextvars
import gc
from typing import Annotated

import httpx
import pytest
import sqlalchemy as sa
from fastapi import Depends, FastAPI
from sqlalchemy.orm import Session
from sqlalchemy.util import concurrency

from distributed_consistent_cache import Cache, QuorumError
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions
from support import servers
from support.helpers import wait_until

from .databases import READ, WRITE, Counter, SQLAlchemy, make_engine

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _no_earlier_sessions():
    gc.collect()


@pytest.fixture
def db(kind, address, cache):
    with contextlib.closing(SQLAlchemy(kind, address, Session)) as db:
        db.track(cache)
        yield db


@pytest.fixture
def value(db, cache):
    """A memoized read of the row. Its session is not part of the key."""

    @cache.memoize(ttl=600, ignore=["session", "db"])
    def value(session=None):
        with contextlib.nullcontext(session) if session else Session(db.engine) as session:
            return session.get(Counter, 1).value

    return value


@pytest.fixture(params=["copy", "isolation_level", "driver"])
def autocommit(request, db, cache):
    if request.param == "copy":
        engine = sa.create_engine(db.engine.url).execution_options(isolation_level="AUTOCOMMIT")
    elif request.param == "isolation_level":
        engine = sa.create_engine(db.engine.url, isolation_level="AUTOCOMMIT")
    else:
        arguments = {"isolation_level": None} if db.kind == "sqlite" else {"autocommit": True}
        engine = sa.create_engine(db.engine.url, connect_args=arguments)
    track_transactions(cache, engine)
    yield engine
    engine.dispose()


def change_and_invalidate(db, value):
    db.call(lambda current: current.run(WRITE))
    value.invalidate()


@pytest.mark.parametrize("is_async", [False, True], ids=["def endpoint", "async endpoint"])
@pytest.mark.parametrize("race", ["invalidation before commit", "old row", "uncommitted row"])
def test_fastapi_endpoint_knows_the_transaction_of_a_def_dependency(db, value, race, is_async):
    def get_session():
        with Session(db.engine) as session:
            yield session
            if race != "uncommitted row":
                session.commit()

    def get_row(session: Annotated[Session, Depends(get_session)]):
        return session, session.get(Counter, 1)

    def endpoint(loaded: Annotated[tuple, Depends(get_row)]):
        session, row = loaded
        if race == "old row":
            db.elsewhere(change_and_invalidate, db, value)
        else:
            row.value += 1
        if race == "invalidation before commit":
            value.invalidate()
            db.elsewhere(value)
        else:
            value(session)

    async def async_endpoint(loaded: Annotated[tuple, Depends(get_row)]):
        endpoint(loaded)

    async def request():
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app") as client:
            return (await client.post("/")).status_code

    app = FastAPI()
    app.post("/")(async_endpoint if is_async else endpoint)
    assert asyncio.run(request()) == 200
    assert value() == db.value()


@pytest.mark.parametrize("later_transactions", [0, 2])
def test_row_from_an_earlier_transaction_in_the_identity_map_is_not_cached(db, value, later_transactions):
    with Session(db.engine, expire_on_commit=False) as session:
        row = session.get(Counter, 1)
        session.commit()
        db.elsewhere(change_and_invalidate, db, value)
        for _ in range(later_transactions):
            session.commit()
            session.scalar(sa.select(Counter))
        assert value(session) == row.value == db.value() - 1
    assert value() == db.value()


@pytest.mark.parametrize("drop", [Session.expire_all, Session.expunge_all, Session.close])
def test_session_fills_the_cache_again_once_its_old_rows_are_gone(db, value, drop):
    with Session(db.engine, expire_on_commit=False) as session:
        row = session.get(Counter, 1)
        session.commit()
        db.elsewhere(change_and_invalidate, db, value)
        drop(session)
        assert value(session) == db.elsewhere(value) == db.value()
    assert (value.cache_info().hits, type(row)) == (1, Counter)


def test_set_is_stored_at_once_while_a_session_that_has_only_read_stays_open(db, cache):
    def job():
        session = Session(db.engine)
        assert cache.set("key", session.scalar(sa.text(READ)))
        return session

    with contextlib.closing(contextvars.Context().run(job)):
        assert cache.get_value("key") == db.value()


def test_session_that_is_never_closed_caches_no_old_row(db, value):
    with Session(db.engine) as session:
        row = session.get(Counter, 1)
        db.elsewhere(change_and_invalidate, db, value)
        assert value(session) == row.value
        assert db.elsewhere(value) == row.value + 1


def test_flush_in_autocommit_mode_counts_as_the_commit(db, cache, value, autocommit):
    with Session(autocommit) as session:
        row = session.get(Counter, 1)
        row.value += 1
        value.invalidate()
        cache.set("key", "new")
        assert db.elsewhere(lambda: (value(), cache.get_value("key"))) == (row.value - 1, None)
        session.flush()
        assert db.elsewhere(lambda: (value(), cache.get_value("key"))) == (row.value, "new")


@pytest.mark.parametrize("opener", [Session, sa.Engine.connect], ids=["session", "connection"])
def test_set_after_a_statement_in_autocommit_mode_needs_no_commit(cache, autocommit, opener):
    with opener(autocommit) as owner:
        owner.execute(sa.text(WRITE))
        cache.set("key", "new")
    assert cache.get_value("key") == "new"


def test_invalidation_before_a_statement_of_a_session_in_autocommit_mode_is_repeated(db, value, autocommit):
    with Session(autocommit) as session, session.begin():
        value.invalidate()
        db.elsewhere(value)
        session.execute(sa.text(WRITE))
    assert value() == db.value()


@pytest.mark.parametrize("opener", [Session, sa.Engine.connect], ids=["session", "connection"])
@pytest.mark.parametrize(("ending", "expected"), [("COMMIT", "new"), ("ROLLBACK", None)])
def test_explicit_transaction_in_autocommit_mode_is_tracked(db, cache, value, autocommit, opener, ending, expected):
    with opener(autocommit) as owner:
        owner.execute(sa.text("BEGIN"))
        owner.execute(sa.text(WRITE))
        value.invalidate()
        cache.set("key", "new")
        assert cache.get_or_compute("row", lambda: owner.scalar(sa.text(READ)), ttl=600) == db.elsewhere(value) + 1
        owner.execute(sa.text(ending))
    assert (value(), cache.get_value("key"), cache.get_value("row")) == (db.value(), expected, None)


def test_tracking_an_execution_options_copy_of_an_engine_also_tracks_the_original(kind, address, cache):
    engine = make_engine(kind, address)
    track_transactions(cache, engine.execution_options(isolation_level="AUTOCOMMIT"))
    with engine.connect() as connection:
        connection.execute(sa.text(WRITE))
        cache.get_or_compute("row", lambda: connection.scalar(sa.text(READ)), ttl=600)
    engine.dispose()
    assert cache.get_value("row") is None


def test_session_bound_to_an_existing_connection_repeats_its_invalidation_at_commit(db, value):
    with db.engine.connect() as connection, Session(connection) as session, session.begin():
        value.invalidate()
        session.execute(sa.text(WRITE))
        db.elsewhere(value)
    assert value() == db.value()


@pytest.mark.parametrize("race", ["old row", "invalidation before commit"])
def test_no_stale_result_is_cached_when_a_later_request_reuses_a_sessions_loaded_row(db, value, race):
    def later_request():
        if race == "old row":
            db.elsewhere(change_and_invalidate, db, value)
            value(session)
        else:
            session.get(Counter, 1).value += 1
            value.invalidate()
            db.elsewhere(value)
            session.commit()

    with Session(db.engine) as session:
        row = contextvars.Context().run(session.get, Counter, 1)
        contextvars.Context().run(later_request)
        assert row in session
    assert value() == db.value()


def test_row_that_another_session_has_loaded_is_not_cached(db, value):
    with Session(db.engine) as session:
        row = session.get(Counter, 1)
    change_and_invalidate(db, value)
    with Session(db.engine) as session:
        session.add(row)
        assert value(session) == db.value() - 1
    assert value() == db.value()


@pytest.mark.parametrize("hook", ["after_commit", "after_rollback"])
def test_set_in_an_after_commit_or_after_rollback_hook_is_stored(db, cache, hook):
    with Session(db.engine) as session:
        sa.event.listen(session, hook, lambda _: (cache.delete("key"), cache.set("key", "new")))
        session.execute(sa.text(WRITE))
        cache.delete("other")
        session.commit() if hook == "after_commit" else session.rollback()
    assert cache.get_value("key") == "new"


@pytest.mark.parametrize("is_committed", [True, False])
def test_set_in_a_session_that_joins_an_outer_transaction_is_deferred_until_that_commits(db, cache, is_committed):
    with db.engine.connect() as connection:
        connection.begin()
        with Session(connection) as session:
            row = session.get(Counter, 1)
            row.value += 1
            cache.set("key", "new")
            session.flush()
        assert db.elsewhere(cache.get_value, "key") is None
        connection.commit() if is_committed else connection.rollback()
    assert cache.get_value("key") == ("new" if is_committed else None)


@pytest.mark.parametrize("arguments", [{}, {"number": object()}], ids=["missing", "unsupported"])
def test_deferred_set_is_stored_although_a_later_statement_fails_before_it_is_sent(db, cache, arguments):
    with Session(db.engine) as session, session.begin():
        session.execute(sa.text(WRITE))
        cache.set("key", "new")
        with pytest.raises(sa.exc.StatementError):
            session.execute(sa.text("SELECT :number"), arguments)
    assert cache.get_value("key") == "new"


def test_set_is_stored_in_autocommit_mode_although_the_flush_sends_no_sql(cache, autocommit):
    with Session(autocommit) as session:
        row = session.get(Counter, 1)
        row.value = row.value
        cache.set("key", "new")
        session.flush()
    assert cache.get_value("key") == "new"


def test_set_that_times_out_in_a_stall_is_not_turned_into_a_delete():
    server, engine = servers.Server(), sa.create_engine("sqlite://")
    with Cache.connect(server.url, timeout=2, near=None) as cache, Session(engine) as session:
        track_transactions(cache, engine)
        assert cache.set("key", "old")
        session.begin()
        server.stop()
        with pytest.raises(QuorumError):
            cache.set("key", "new")
        server.resume()
        wait_until(lambda: cache.get_value("key") == "new")
        assert cache.stats().journal["pending"] == 0
    engine.dispose()
    server.kill()


# ---- private APIs


def test_is_autocommit_isolation_tells_the_mode_of_a_connection():
    def answer(engine, **options):
        with engine.connect() as connection:
            result = connection.execution_options(**options)._is_autocommit_isolation()
        engine.dispose()
        return result

    assert answer(sa.create_engine("sqlite://")) is False
    assert answer(sa.create_engine("sqlite://"), isolation_level="AUTOCOMMIT") is True
    assert answer(sa.create_engine("sqlite://").execution_options(isolation_level="AUTOCOMMIT")) is True
    assert answer(sa.create_engine("sqlite://", isolation_level="AUTOCOMMIT")) is True
    assert answer(sa.create_engine("sqlite://", isolation_level="AUTOCOMMIT"), isolation_level="SERIALIZABLE") is False


@pytest.mark.parametrize("is_prepared", [False, True])
@pytest.mark.parametrize("owner", ["connection", "session"])
def test_do_commit_twophase_ends_a_two_phase_transaction(db, cache, value, owner, is_prepared):
    if db.kind == "sqlite":
        pytest.skip("SQLite has no two-phase commit")
    with db.engine.connect() if owner == "connection" else Session(db.engine, twophase=True) as current:
        transaction = current.begin_twophase() if owner == "connection" else current.begin()
        current.execute(sa.text(WRITE))
        value.invalidate()
        cache.set("key", "new")
        if is_prepared:
            transaction.prepare()
        assert db.elsewhere(lambda: (value(), cache.get_value("key")))[1] is None
        transaction.commit()
        assert db.elsewhere(lambda: (value(), cache.get_value("key"))) == (db.value(), "new")


def test_in_greenlet_tells_whether_an_async_engine_is_calling():
    async def answers():
        return concurrency.in_greenlet(), await concurrency.greenlet_spawn(concurrency.in_greenlet)

    assert asyncio.run(answers()) == (False, True)
