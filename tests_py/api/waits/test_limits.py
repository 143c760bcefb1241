"""Every wait for another caller's computation has a bound."""

import asyncio
import threading
import time

import pytest
import sqlalchemy as sa
from freezegun import freeze_time

from distributed_consistent_cache import AsyncCache, Cache
from distributed_consistent_cache._compute.policy import Policy
from distributed_consistent_cache._compute.wait_limits import WaitLimits
from distributed_consistent_cache._drivers.sync_driver import SyncDriver, run_sync
from distributed_consistent_cache.contrib.sqlalchemy import track_transactions
from support.helpers import wait_until, wait_until_async

from .callers import GUARD_SECONDS, hanging, start, unexpected, wait_for_waiters


def call(style, cache, factory, key="key", **options):
    return style.run(style.of(cache).get_or_compute(key, factory, ttl=60, **options))


def nested(function):
    """Call a function inside a computation on a cache of its own."""
    return Cache(nodes=1).get_or_compute("outer", function, ttl=60)


def test_limits_are_3_seconds_for_a_holder_and_doubling_from_10_for_others(monkeypatch):
    driver = SyncDriver(Cache(nodes=1))
    monkeypatch.setattr(time, "monotonic", lambda: 0)
    holder, other = (WaitLimits(driver, Policy(), is_nested=is_nested) for is_nested in (True, False))
    timeline = {}
    for seconds in (2.9, 3, 9.9, 10, 19.9, 20, 39.9, 40):
        monkeypatch.setattr(time, "monotonic", lambda seconds=seconds: seconds)
        assert not run_sync(other.must_compute_alone())
        timeline[seconds] = run_sync(holder.must_compute_alone()), other.takeover()
    assert [must_compute for must_compute, _ in timeline.values()] == [False, *[True] * 7]
    assert [number for _, number in timeline.values()] == [0, 0, 0, 1, 1, 2, 2, 3]


def test_one_waiter_takes_over_from_a_hung_computation(connect, limits, style, caplog):
    limits(takeover=0.4)
    caches, calls = [connect(), connect(), connect()] * 3, []

    def factory():
        calls.append(1)
        time.sleep(0.05)
        return "new"

    with hanging(connect()):
        began = time.monotonic()
        results = [start(call, style, cache, factory) for cache in caches]
        assert [result() for result in results] == ["new"] * 9
        waited = time.monotonic() - began
    assert waited >= 0.4
    # On a stalled machine, a second takeover may become due.
    assert len(calls) == 1 or waited >= 0.8
    assert caches[0].get("key")[0] == "new"
    assert "is slow or hangs" in caplog.text


def test_later_waiters_take_over_one_at_a_time_after_doubling_times(connect, limits):
    limits(takeover=0.1)
    caches, starts, may_end = [connect(), connect()] * 3, [], threading.Event()

    def factory():
        starts.append(time.monotonic() - began)
        return may_end.wait(GUARD_SECONDS)

    with hanging(connect()):
        began = time.monotonic()
        results = [start(cache.get_or_compute, "key", factory, ttl=60) for cache in caches]
        wait_until(lambda: len(starts) >= 3)
        may_end.set()
        assert all(result() for result in results)
    assert all(seconds >= 0.1 * 2**number for number, seconds in enumerate(sorted(starts)[:3]))


def test_waiters_get_the_error_of_failing_takeovers(connect, limits):
    limits(takeover=0.1)
    cache = connect()
    with hanging(connect()):
        for result in [start(cache.get_or_compute, "key", lambda: 1 // 0, ttl=60) for _ in range(6)]:
            with pytest.raises(ZeroDivisionError):
                result()


def test_batch_takes_over_only_the_hung_keys(connect, limits):
    limits(takeover=0.1)
    batches = []

    def load(keys):
        batches.append(keys)
        return dict.fromkeys(keys, "new")

    with hanging(connect(), "b"):
        assert start(connect().get_or_compute_many, ["a", "b"], load, ttl=60)() == {"a": "new", "b": "new"}
    assert batches == [["a"], ["b"]]


@pytest.mark.usefixtures("limits")
def test_waiters_notice_a_value_that_was_put(connect, style):
    caches = [connect(), connect()] * 2
    with hanging(caches[0]):
        results = [start(call, style, cache, unexpected) for cache in caches]
        batch = start(caches[0].get_or_compute_many, ["key"], unexpected, ttl=60)
        wait_for_waiters(caches, 5)
        connect().put("key", ["put"])
        values = [*(result() for result in results), batch()["key"]]
    assert values == [["put"]] * 5
    assert len(set(map(id, values))) == 5


def test_caller_inside_a_computation_computes_for_itself(connect, limits, style):
    limits(holder=0.05)
    cache = connect()
    with hanging(connect()):
        other = start(cache.get_or_compute, "key", unexpected, ttl=60)
        wait_for_waiters([cache], 1)
        assert start(nested, lambda: call(style, cache, lambda: "own"))() == "own"
        assert other() == "own"


@pytest.mark.parametrize("how", ["refresh", "verify"])
def test_refresh_and_verification_count_as_computations(limits, how):
    limits(holder=0.05)
    cache = Cache(nodes=1)
    outer = cache.memoize(ttl=60, verify=1)(lambda: cache.get_or_compute("key", lambda: "own", ttl=60))
    outer()
    cache.remove("key")
    with hanging(cache):
        assert start(outer.refresh if how == "refresh" else outer)() == "own"


@pytest.mark.parametrize("is_same_cache", [True, False])
def test_caller_in_a_tracked_transaction_computes_for_itself(connect, limits, is_same_cache):
    limits(holder=0.05)
    cache, engine = connect(), sa.create_engine("sqlite://", poolclass=sa.NullPool)
    tracking = cache if is_same_cache else Cache(nodes=1)
    track_transactions(tracking, engine)

    def request():
        with engine.begin() as connection:
            connection.execute(sa.text("SELECT 1"))
            return cache.get_or_compute("key", lambda: "own", ttl=60)

    with hanging(connect()):
        assert start(request)() == "own"


def test_error_of_a_holder_does_not_reach_other_waiters(connect, limits):
    limits(holder=0.01)
    cache = connect()
    with hanging(connect()):
        other = start(cache.get_or_compute, "key", unexpected, ttl=60)
        wait_for_waiters([cache], 1)
        for _ in range(3):
            with pytest.raises(ZeroDivisionError):
                nested(lambda: cache.get_or_compute("key", lambda: 1 // 0, ttl=60))
    assert other() == "hung"


def test_task_that_outlives_its_factory_holds_nothing(limits):
    limits(holder=0.01)
    cache, tasks = AsyncCache(Cache(nodes=1)), []

    async def main():
        with hanging(cache.cache):
            later = cache.get_or_compute("key", unexpected, ttl=60)
            await cache.get_or_compute("outer", lambda: tasks.append(asyncio.create_task(later)), ttl=60)
            await wait_until_async(lambda: cache.cache.stats().compute_waits > 0)
            # Longer than the limit for a holder, which must not apply.
            await asyncio.sleep(0.1)
        return await tasks[0]

    assert asyncio.run(main()) == "hung"


@pytest.mark.parametrize("who", ["holder", "takeover"])
@pytest.mark.parametrize("how", ["key", "tag", "clear"])
def test_result_computed_without_the_lease_loses_to_an_invalidation(connect, limits, who, how):
    limits(**{who: 0.05})
    cache, writer = connect(), connect()
    invalidate = {"key": lambda: writer.remove("key"), "tag": lambda: writer.clear_tag("tag"), "clear": writer.clear}

    def factory():
        invalidate[how]()
        return "old"

    with hanging(connect(), tags=["tag"]):
        assert start(nested, lambda: cache.get_or_compute("key", factory, ttl=60, tags=["tag"]))() == "old"
        assert writer.get("key", read_quorum="all") == (None, -1)
    assert writer.get("key", read_quorum="all") == (None, -1)


def test_explicit_timeout_replaces_both_limits(connect, limits, style):
    limits(holder=0.01, takeover=0.01)
    cache = connect()
    with hanging(connect()):
        began = time.monotonic()
        with pytest.raises(TimeoutError, match=r"after 0\.15 seconds"):
            nested(lambda: call(style, cache, unexpected, timeout=0.15))
        assert time.monotonic() - began >= 0.15


def test_waiter_takes_over_behind_one_that_has_a_long_timeout(connect, limits):
    limits(takeover=0.1)
    cache = connect()
    with hanging(connect()):
        patient = start(cache.get_or_compute, "key", unexpected, ttl=60, timeout=3600)
        wait_for_waiters([cache], 1)
        assert start(cache.get_or_compute, "key", lambda: "new", ttl=60)() == patient() == "new"


def test_wait_ends_under_a_frozen_clock(connect, limits):
    limits(takeover=0.1)
    cache = connect()
    with hanging(connect()), freeze_time("2030-01-01"):
        assert start(cache.get_or_compute, "key", lambda: "new", ttl=60)() == "new"


def test_cycle_between_two_callers_computes(connect, limits, run_threads):
    caches, both = [connect(), connect()], threading.Barrier(2)
    # In one process the cycle is seen at once.
    limits(holder=3600 if caches[0] is caches[1] else 0.05)

    def crossed(number):
        def factory():
            both.wait(GUARD_SECONDS)
            return caches[number].get_or_compute(str(1 - number), lambda: "inner", ttl=60)

        return caches[number].get_or_compute(str(number), factory, ttl=60)

    assert run_threads(2, crossed) == ["inner", "inner"]
