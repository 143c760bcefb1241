"""Each call takes the round trips that the manual lists, however many keys or tags it has."""

import contextlib
import functools
import itertools

import pytest

from engines.round_trips.batches import BATCHES, check_batch
from engines.round_trips.callers import KINDS, Caller
from engines.round_trips.calls import CALLS, check_call, documented
from support import outside
from support.programs import run_in_new_interpreter

pytestmark = outside.needs("/proc")


def setups(*everyday):
    """Each kind of cache in each style. All but these are slow."""
    return [
        pytest.param(*setup, marks=() if setup in everyday else pytest.mark.slow)
        for setup in itertools.product(KINDS, ["thread", "task"])
    ]


@pytest.fixture(scope="module")
def caller_for():
    """One caller is open at a time, because the proxies of idle ones would compete for the GIL."""

    @functools.lru_cache(maxsize=1)
    def caller(kind, style, near):
        stack.close()
        return stack.enter_context(Caller(kind, style, near))

    with contextlib.ExitStack() as stack:
        yield caller


def test_manual_lists_each_call():
    assert list(documented("fleet")) == list(CALLS)


@outside.needs("server")
@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize(("kind", "style"), setups(("server", "task"), ("Cluster", "thread"), ("fleet", "thread")))
def test_call_takes_the_round_trips_in_the_manual(caller_for, kind, style, name):
    check_call(caller_for(kind, style, "1MiB"), name)


@outside.needs("server")
@pytest.mark.parametrize("name", BATCHES)
@pytest.mark.parametrize("near", [None, pytest.param("1MiB", marks=pytest.mark.slow)])
@pytest.mark.parametrize(("kind", "style"), setups(("fleet", "task")))
def test_round_trips_do_not_grow_with_the_keys_or_tags(caller_for, kind, style, near, name):
    check_batch(caller_for(kind, style, near), name)


@outside.needs("server")
@pytest.mark.parametrize("kind", ["server", "fleet"])
def test_first_set_in_a_namespace_needs_no_near_cache(caller_for, kind):
    """The invalidation of its new generation key often keeps that out of the near cache."""
    check_call(caller_for(kind, "thread", None), "the first `set` in a namespace")


@pytest.mark.slow
@outside.needs("server")
def test_write_majority_adds_no_round_trip():
    with Caller("fleet", "thread", "1MiB", replicas=3, write_quorum="majority") as caller:
        for name in CALLS:
            check_call(caller, name)


@pytest.mark.slow
@outside.needs("gevent")
@outside.needs("server")
@pytest.mark.parametrize("kind", KINDS)
def test_greenlets_take_the_same_round_trips(kind):
    program = f"""
        import gevent.lock, gevent.socket, logging
        from engines.round_trips.batches import BATCHES, check_batch
        from engines.round_trips.callers import Caller
        from engines.round_trips.calls import CALLS, check_call

        logging.disable()
        with Caller("{kind}", "greenlet", "1MiB") as caller:
            for name in CALLS:
                check_call(caller, name)
        with Caller("{kind}", "greenlet", None) as caller:
            for name in BATCHES:
                check_batch(caller, name)
    """
    run_in_new_interpreter(program, seconds=300)
