"""Puts and removes with a row's version in a tracked transaction."""

import threading
import time

import pytest
import sqlalchemy as sa

from distributed_consistent_cache.contrib.sqlalchemy import track_transactions


@pytest.fixture(params=["process", "server"])
def place(request):
    return request.param


@pytest.fixture
def engine(cache, tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path / 'db'}")
    with engine.begin() as connection:
        connection.execute(sa.text("create table rows as select 1 as price"))
    track_transactions(cache, engine)
    yield engine
    engine.dispose()


def test_the_highest_deferred_version_wins(cache, engine):
    with engine.begin() as connection:
        connection.execute(sa.text("update rows set price = 2"))
        assert cache.put_many([("row", "first", 6), ("row", "tied", 6), ("row", "late", 5)]) == ["row"]
        assert cache.remove_many([("row", 3)]) == 0
        assert cache.get("row") == ("tied", 6)

    assert cache.get("row") == ("tied", 6)


@pytest.mark.parametrize("is_time", [False, True])
def test_a_version_that_another_context_has_deleted_meanwhile_is_not_put_again(cache, engine, is_time):
    version = time.time_ns() // 1000 - 100_000_000 if is_time else 5
    cache.put("row", "tea", version)

    with engine.begin() as connection:
        connection.execute(sa.text("select price from rows"))
        other = threading.Thread(target=cache.delete, args=["row"])
        other.start()
        other.join()

        assert not cache.put("row", "outdated", version)
        assert "row" not in cache
        assert cache.put("row", "next", version + 1)
