"""Calls that run in the background, and factories that hang."""

import contextlib
import threading
from concurrent.futures import Future

from support.helpers import wait_until

GUARD_SECONDS = 30


def start(function, *args, **kwargs):
    """Call a function in a daemon thread, and return a function that waits for its result."""
    future = Future()

    def run():
        try:
            future.set_result(function(*args, **kwargs))
        except BaseException as error:  # noqa: BLE001 - raised by `result`
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return lambda: future.result(GUARD_SECONDS)


@contextlib.contextmanager
def hanging(cache, key="key", value="hung", **options):
    """Another thread computes the key until the block ends."""
    has_begun, may_end = threading.Event(), threading.Event()

    def factory():
        has_begun.set()
        may_end.wait()
        return value

    result = start(cache.get_or_compute, key, factory, **{"ttl": 60} | options)
    assert has_begun.wait(GUARD_SECONDS)
    try:
        yield
    finally:
        may_end.set()
        result()


def wait_for_waiters(caches, count):
    wait_until(lambda: sum(cache.stats().compute_waits for cache in set(caches)) >= count)


def unexpected(*_):
    raise AssertionError("this caller must not compute")
