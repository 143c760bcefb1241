"""A refresh holds nothing of a request that has ended, and a failing source does not make its callers queue."""

import asyncio
import contextvars
import threading

import pytest

from support.helpers import wait_until

tenant = contextvars.ContextVar("tenant")

# With these options every hit is due for a refresh.
ALWAYS_DUE = {"ttl": 600, "refresh_ahead": 0.0}


class Session:
    def close(self):
        pass


class Repository:
    def __init__(self):
        self.sessions = {"main": [Session()]}


def caller():
    """The running task, or else the thread."""
    return asyncio.current_task() if asyncio._get_running_loop() else threading.current_thread()


def is_refreshed_by_its_caller(cache, style, argument, prepare=lambda: None):
    runners = []

    def load(argument):
        runners.append(caller())

    memoized = style.of(cache).memoize(**ALWAYS_DUE, ignore=["argument"])(style.function(load))

    def call():
        prepare()
        while len(runners) < 2:
            memoized(argument)
        return caller()

    async def call_async():
        prepare()
        while len(runners) < 2:
            await memoized(argument)
            await asyncio.sleep(0.001)
        await asyncio.gather(*asyncio.all_tasks() - {caller()})
        return caller()

    request = contextvars.Context().run(lambda: style.run(call_async() if style.is_async else call()))
    return runners[1] is request


def test_refresh_with_plain_arguments_runs_in_the_background(cache, style):
    assert not is_refreshed_by_its_caller(cache, style, {"user": [1, "a"]})


@pytest.mark.parametrize("kind", [Session, Repository])
def test_refresh_that_could_use_a_session_runs_in_the_request(cache, style, kind):
    assert is_refreshed_by_its_caller(cache, style, kind())


def test_refresh_runs_in_the_request_while_a_context_variable_is_set(cache, style):
    assert is_refreshed_by_its_caller(cache, style, 1, lambda: tenant.set("shop"))


def test_failed_refresh_in_the_request_returns_the_fresh_value(cache):
    session, calls = Session(), []

    def load():
        calls.append(session)
        raise OSError("the database is down")

    cache.put("row", "cached", ttl=300)
    assert cache.get_or_compute("row", load, **ALWAYS_DUE) == "cached"
    assert calls == [session]


def test_callers_that_waited_for_a_failing_source_do_not_each_call_it(cache, style, run_threads):
    calls = []

    def load():
        calls.append(1)
        wait_until(lambda: cache.stats().compute_waits >= 7)
        raise OSError("the database is down")

    def call(number):
        # Of callers that start together, the leader too may wait: for a lease that a follower has taken.
        wait_until(lambda: number == 0 or calls)
        with pytest.raises(OSError, match="the database is down"):
            style.run(style.of(cache).get_or_compute("row", style.function(load), ttl=60))

    run_threads(8, call)
    # One waiter tries again, because the first error may have been its caller's own.
    assert len(calls) == 2
    assert cache.get_or_compute("row", lambda: "back", ttl=60) == "back"
