"""What waiters get when the result is not in the cache: no caller can use up another caller's result."""

import io
import threading
from types import SimpleNamespace

import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache._core import _Claim
from distributed_consistent_cache._drivers.queues import SingleFlight, singleflight_of
from support.helpers import wait_until

from .callers import GUARD_SECONDS, start, wait_for_waiters

ROWS = ["a", "b"]

pytestmark = pytest.mark.usefixtures("limits")


def queue_length(cache, key):
    queue = singleflight_of(cache).queues[key]
    return 1 if isinstance(queue, _Claim) else len(queue)


def concurrently(style, make, ttl=60):
    """Return the results of four callers, of which three have waited for the first, and the number of computations."""
    cache = Cache(nodes=1)

    def factory():
        wait_for_waiters([cache], 3)
        return make()

    results = [start(lambda: style.run(style.of(cache).get_or_compute("key", factory, ttl=ttl))) for _ in range(4)]
    return [result() for result in results], cache.stats().computed


def generator():
    yield from ROWS


def drain(rows):
    return [rows.pop(0) for _ in ROWS]


@pytest.mark.parametrize("ttl", [60, lambda _: 0], ids=["stored", "not stored"])
@pytest.mark.parametrize(
    ("make", "consume"),
    [
        pytest.param(generator, list, id="generator"),
        pytest.param(lambda: map(lambda row: row, ROWS), list, id="map"),  # noqa: C417
        pytest.param(lambda: {"rows": [generator()]}, lambda page: list(page["rows"][0]), id="in a dict"),
        pytest.param(lambda: SimpleNamespace(rows=generator()), lambda page: list(page.rows), id="in an object"),
    ],
)
def test_each_caller_can_consume_its_result(style, make, consume, ttl):
    results, _ = concurrently(style, make, ttl)
    assert list(map(consume, results)) == [ROWS] * 4


def test_async_generators_and_open_resources_are_not_shared(style):
    class Connection:
        def close(self):
            pass

    async def rows():
        yield 1

    for make in (rows, Connection):
        results, computed = concurrently(style, make)
        assert len(set(map(id, results))) == computed == 4


def test_waiters_compute_their_generators_in_parallel(style):
    first, others = iter([True]), threading.Barrier(3)

    def make():
        if not next(first, False):
            others.wait(GUARD_SECONDS)
        return generator()

    assert concurrently(style, make)[1] == 4


@pytest.mark.parametrize(
    ("make", "consume"),
    [
        pytest.param(ROWS.copy, drain, id="list"),
        pytest.param(lambda: iter(ROWS), list, id="iterator"),
        pytest.param(lambda: io.StringIO("ab"), lambda file: list(file.read()), id="buffer"),
    ],
)
def test_picklable_result_that_is_not_stored_is_copied_for_each_waiter(style, make, consume):
    cache, queued = Cache(nodes=1), iter([4, 3])

    def factory():
        count = next(queued)
        wait_until(lambda: queue_length(cache, "key") == count)
        return make()

    def request():
        return consume(style.run(style.of(cache).get_or_compute("key", factory, ttl=lambda _: 0)))

    first = start(request)
    # The others arrive after the first computation has begun, so they need a second one.
    wait_until(lambda: cache.stats().computed == 1)
    assert [result() for result in (first, *(start(request) for _ in range(3)))] == [ROWS] * 4
    assert cache.stats().computed == 2


def test_waiter_that_is_awake_when_its_leader_fails_again_gets_the_exception(style, monkeypatch):
    cache, calls, join = Cache(nodes=1), [], SingleFlight.join
    is_awake = threading.Event()

    def join_after_the_failure(self, key, waiter):
        if len(calls) == 2 and not is_awake.is_set():
            is_awake.set()
            wait_until(lambda: waiter.outcome is not None)
        return join(self, key, waiter)

    def factory():
        calls.append(1)
        wait_for_waiters([cache], 2)
        assert len(calls) == 1 or is_awake.wait(GUARD_SECONDS)
        raise OSError("the database is down")

    monkeypatch.setattr(SingleFlight, "join", join_after_the_failure)
    for result in [start(lambda: style.run(style.of(cache).get_or_compute("key", factory, ttl=60))) for _ in range(3)]:
        with pytest.raises(OSError, match="the database is down"):
            result()
    assert len(calls) == 2
