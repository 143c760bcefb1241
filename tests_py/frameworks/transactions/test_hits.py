"""A tracked cache serves its hits natively, unless the caller's transaction has changed something."""

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from distributed_consistent_cache import Cache
from distributed_consistent_cache._transactions import own_calls
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions
from support.helpers import functions_called

from .databases import WRITE, Counter, create_sqlite, make_engine


@pytest.fixture
def engine(tmp_path):
    engine = make_engine("sqlite", create_sqlite(tmp_path / "db"))
    yield engine
    engine.dispose()


@pytest.fixture
def tracked(engine):
    with Cache(nodes=1) as cache:
        track_transactions(cache, engine)
        yield cache


@pytest.fixture(params=["memoize", "memoize in a namespace", "get_or_compute"])
def number_of_runs(request, tracked):
    """A cached function that returns how often it has run."""
    runs = []

    def count():
        runs.append(None)
        return len(runs)

    if request.param == "get_or_compute":
        return lambda: tracked.get_or_compute("runs", count, ttl=60)
    place = tracked if request.param == "memoize" else tracked.namespace("shop")
    return place.memoize(ttl=60, ignore=["runs"])(count)


def is_native(call):
    return not any("resolve" in name or "resume" in name or "Tracked" in name for name in functions_called(call))


def test_hits_use_the_fast_path_except_in_a_transaction_that_has_written(engine, number_of_runs):
    assert number_of_runs() == 1
    assert is_native(number_of_runs)

    with engine.connect() as connection:
        connection.execute(sa.text("SELECT 1"))
        assert is_native(number_of_runs)
        connection.execute(sa.text(WRITE))
        assert number_of_runs() == 2

    assert is_native(number_of_runs)
    assert number_of_runs() == 1


def test_result_is_recomputed_while_the_session_has_an_unflushed_change(engine, number_of_runs):
    assert number_of_runs() == 1
    with Session(engine) as session:
        session.get(Counter, 1).value = -1
        assert number_of_runs() == 2


def test_namespace_shows_a_deferred_value_only_inside_its_transaction(engine, tracked):
    shop = tracked.namespace("shop")
    shop.set("price", 3)
    with engine.connect() as connection:
        connection.execute(sa.text(WRITE))
        shop.set("price", 4)
        assert shop.get_value("price") == 4

    assert shop.get_value("price") == 3
    assert is_native(lambda: shop.get("price"))


def test_fast_path_miss_is_remembered_across_a_database_query_so_that_an_add_is_known_to_fill_it(engine, tracked):
    shop = tracked.namespace("shop")
    prefix = shop.path()
    assert shop.get_value("price") is None
    tracked.get_or_compute("total", int, ttl=60)
    with engine.connect() as connection:
        connection.execute(sa.text("SELECT 1"))

    assert [own_calls.take_fill(key) for key in (prefix + "price", "total", "unread")] == [True, True, False]


def test_overridden_get_of_a_tracked_subclass_is_not_bypassed_by_a_hit(engine):
    keys = []

    class Logging(Cache):
        def get(self, key, *args, **kwargs):
            keys.append(key)
            return super().get(key, *args, **kwargs)

    cache = Logging(nodes=1)
    track_transactions(cache, engine)
    cache.put("key", 1)
    assert (cache.get_value("key"), keys) == (1, ["key"])
    with pytest.raises(TypeError, match=r"overrides get\(\)"):
        cache.get_or_compute("key", int, ttl=60)


def test_bypassed_cache_serves_no_hit(engine):
    cache = Cache.from_url("memory://", bypass=True)
    track_transactions(cache, engine)
    cache.put("key", "stored")
    assert cache.get_or_compute("key", lambda: "computed", ttl=60) == "computed"
