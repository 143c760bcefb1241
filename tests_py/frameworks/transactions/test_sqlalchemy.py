"""`contrib.sqlalchemy.track_transactions` with sessions and connections of a synchronous engine."""

import contextlib
import math

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from distributed_consistent_cache import Cache
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions

from .common import Cases
from .databases import Counter, SQLAlchemy, create_sqlite
from .stored_values import StoredValueCases

pytestmark = pytest.mark.slow


@pytest.fixture(params=[Session, sa.Engine.connect], ids=["session", "connection"])
def db(request, kind, address):
    with contextlib.closing(SQLAlchemy(kind, address, request.param)) as db:
        yield db


@pytest.fixture
def other_db(db, tmp_path):
    with contextlib.closing(SQLAlchemy("sqlite", create_sqlite(tmp_path / "other"), db.opener)) as other:
        yield other


class TestSQLAlchemy(Cases, StoredValueCases):
    pass


@pytest.mark.parametrize("db", [Session], indirect=True)
def test_result_of_an_unflushed_change_is_not_stored(db, cache):
    db.track(cache)
    with Session(db.engine) as session:
        counter = session.get(Counter, 1)
        counter.value = -1
        assert cache.get_or_compute("counter", lambda: counter.value, ttl=60) == -1
    assert cache.get_value("counter") is None


@pytest.mark.parametrize(
    ("lag", "error"),
    [(-1, ValueError), (601, ValueError), (math.nan, ValueError), (b"1", TypeError), (True, TypeError)],
)
def test_invalid_lag_is_refused(lag, error):
    with Cache(nodes=1) as cache, pytest.raises(error, match=r"lag .* nothing is tracked"):
        track_transactions(cache, sa.create_engine("sqlite://"), lag=lag)


def test_swapped_arguments_and_namespaces_are_refused():
    engine = sa.create_engine("sqlite://")
    with Cache(nodes=1) as cache:
        with pytest.raises(TypeError, match="engine must be an Engine"):
            track_transactions(engine, cache)
        with pytest.raises(TypeError, match="A namespace is tracked with its cache"):
            track_transactions(cache.namespace("shop"), engine)
