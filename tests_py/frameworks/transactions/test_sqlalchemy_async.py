"""`contrib.sqlalchemy.track_transactions` with an `AsyncCache` and an asynchronous engine."""

import asyncio
import contextlib
import contextvars

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from distributed_consistent_cache import AsyncCache
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions

from . import databases
from .databases import RollbackError

pytestmark = pytest.mark.slow

READ, WRITE = sa.text(databases.READ), sa.text(databases.WRITE)


def elsewhere(coroutine):
    """Run a coroutine as another request, which does not inherit the caller's transaction."""
    return asyncio.create_task(coroutine, context=contextvars.Context())


class App:
    def __init__(self, cache, engine, opener):
        self.cache, self.engine, self.opener = cache, engine, opener

        @cache.memoize(ttl=600, ignore=["current"])
        async def read(current):
            return await current.scalar(READ)

        self.read = read

    @contextlib.asynccontextmanager
    async def transaction(self):
        async with self.opener(self.engine) as current, current.begin():
            yield current

    async def cached(self):
        async with self.transaction() as current:
            return await self.read(current)

    async def value(self):
        async with self.transaction() as current:
            return await current.scalar(READ)

    async def write(self):
        async with self.transaction() as current:
            await current.execute(WRITE)
        await self.read.invalidate(None)


@pytest.fixture(params=[AsyncSession, AsyncEngine.connect], ids=["session", "connection"])
def run(request, cache, kind, address):
    async def main(scenario, is_tracked=True, lag=0):
        engine = databases.make_engine(kind, address, create_async_engine, "sqlite+aiosqlite")
        app = App(AsyncCache(cache), engine, request.param)
        if is_tracked:
            track_transactions(app.cache, engine, lag=lag)
        try:
            return await scenario(app)
        finally:
            await engine.dispose()

    return lambda scenario, **options: asyncio.run(main(scenario, **options))


@pytest.mark.parametrize("is_tracked", [True, False])
def test_races_leave_wrong_values_only_when_not_tracked(run, kind, is_tracked):
    async def scenario(app):
        wrong = set()

        async def check(race):
            if await app.cached() != await app.value():
                wrong.add(race)
            await app.read.invalidate(None)

        async with app.transaction() as current:
            await current.execute(WRITE)
            await app.read.invalidate(None)
            await elsewhere(app.cached())
        await check("before commit")
        async with app.transaction() as current:
            await current.execute(READ)
            await elsewhere(app.write())
            await app.read(current)
        await check("old snapshot")
        with contextlib.suppress(RollbackError):
            async with app.transaction() as current:
                await current.execute(WRITE)
                await app.read(current)
                raise RollbackError
        await check("rolled back")
        return wrong

    possible = {"before commit", "rolled back"} | (set() if kind == "read_committed" else {"old snapshot"})
    assert run(scenario, is_tracked=is_tracked) == (set() if is_tracked else possible)


@pytest.mark.parametrize(("lag", "hits"), [(0, 1), (300, 0)])
def test_read_only_transaction_fills_the_cache_unless_an_invalidation_is_within_the_lag(run, lag, hits):
    async def scenario(app):
        await app.write()
        assert await app.cached() == await app.cached() == await app.value()
        return app.read.cache_info().hits

    assert run(scenario, lag=lag) == hits


def test_set_is_published_at_the_commit_unless_its_savepoint_is_rolled_back(run):
    async def scenario(app):
        async with app.transaction() as current:
            await current.execute(WRITE)
            await app.cache.set("kept", 1)
            with contextlib.suppress(RollbackError):
                async with current.begin_nested():
                    await app.cache.set("dropped", 1)
                    raise RollbackError
            assert (await app.cache.get_value("kept"), await elsewhere(app.cache.get_value("kept"))) == (1, None)
        return set(await app.cache.get_many(["kept", "dropped"]))

    assert run(scenario) == {"kept"}


def test_set_before_any_sql_write_is_stored_at_once_and_loses_only_to_a_delete_by_another_context(run):
    async def scenario(app):
        cache = app.cache
        with contextlib.suppress(RollbackError):
            async with app.transaction() as current:
                await current.execute(READ)
                await cache.clear()
                await elsewhere(cache.set("overwritten", 0))
                await elsewhere(cache.delete("deleted"))
                await elsewhere(cache.set("deleted", "refilled"))
                await cache.remove_many(["own"])
                assert await cache.put_many({"overwritten": 1, "deleted": 1, "own": 1}) == ["deleted"]
                raise RollbackError
        return {key: value for key, (value, _) in (await cache.get_many(["overwritten", "deleted", "own"])).items()}

    # The rejected put has deleted the refill, which may be the older row.
    assert run(scenario) == {"overwritten": 1, "own": 1}


def test_deletes_repeated_at_commit_spare_the_next_holders_lock_and_the_transactions_later_set(run):
    async def scenario(app):
        cache = app.cache
        assert await cache.add("lock", "first", 600)
        async with app.transaction() as current:
            await current.execute(WRITE)
            await cache.delete("lock")
            await cache.delete("code")
            await cache.set("code", "new")
            assert await elsewhere(cache.add("lock", "second", 600))
        return await cache.get_value("lock"), await cache.get_value("code")

    assert run(scenario) == ("second", "new")


def test_set_does_not_lose_to_a_delete_that_its_transaction_awaited_in_another_task(run):
    async def scenario(app):
        async with app.transaction() as current:
            await current.execute(READ)
            await asyncio.gather(app.cache.delete("gathered"), asyncio.to_thread(app.cache.cache.delete, "threaded"))
            return await app.cache.put_many({"gathered": 1, "threaded": 1})

    assert run(scenario) == []
