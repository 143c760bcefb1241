"""A pytest plugin that keeps tests from disturbing each other. An open cache has threads that log and use servers.

Invariant: no cache outlives its module, and no earlier test's cache is open while a test reads the log. Dropping a
cache closes it, so only one that is still referred to needs a `close()`. A cache that is made on import must be a
global of its test module, and idle until that runs.
"""

import contextlib
import gc
import logging
import sys
import time
from collections.abc import Iterable, Iterator
from typing import Any

import pytest

from distributed_consistent_cache import Cache
from distributed_consistent_cache._backends.shared import Shared
from distributed_consistent_cache._drivers import queues

# A hang guard: a thread that is about to end, such as a background refresh, still refers to its cache.
WAIT_SECONDS = 20.0

# Made on import, and no global of a test module.
_ownerless: list[Cache[Any]] = []


def _open_among(objects: Iterable[Any]) -> list[Cache[Any]]:
    # `isinstance` would evaluate lazy objects, such as Django's settings.
    return [found for found in objects if issubclass(type(found), Cache) and not found.closed]


def open_caches(others: Iterable[object] = ()) -> list[Cache[Any]]:
    """The open caches that were made after the tests were collected, and those among `others`."""
    gc.collect()
    return _open_among((*gc.get_objects(), *others))


def pytest_collection_finish() -> None:
    """The `gc.freeze()` in conftest.py follows, which hides every object from later searches."""
    modules = [module for name, module in sys.modules.copy().items() if name.rpartition(".")[2].startswith("test_")]
    owned = {id(value) for module in modules for value in vars(module).values()}
    _ownerless[:] = [cache for cache in open_caches() if id(cache) not in owned]


def _drop_logged_exceptions() -> None:
    """pytest keeps the records of the last test. Their tracebacks refer to its caches."""
    for found in gc.get_objects():
        if type(found) is logging.LogRecord:
            found.exc_info = None
            found.args = ()


def _fail_if_caches_are_open(message: str, others: Iterable[object] = ()) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while open_caches(others):
        _drop_logged_exceptions()
        if time.monotonic() > deadline:
            # Close them, so that they fail no later test.
            with contextlib.ExitStack() as stack:
                leftovers = [stack.enter_context(cache) for cache in open_caches(others)]
                pytest.fail(f"{message}: {leftovers}", pytrace=False)
        time.sleep(0.05)


def _registries() -> list[list[Shared]]:
    return [cls._all for cls in (Shared, *Shared.__subclasses__())]


@contextlib.contextmanager
def own_backends(owner: contextlib.ExitStack) -> Iterator[None]:
    """Let `owner` close the caches of the framework backends that the block makes. They would last until the exit."""
    earlier = {shared for registry in _registries() for shared in registry}
    yield

    if django_settings := sys.modules.get("distributed_consistent_cache.contrib.django._settings"):
        resolved = django_settings._resolved
        resolved[:] = [(entry, (shared, stalls)) for entry, (shared, stalls) in resolved if shared in earlier]

    for registry in _registries():
        for shared in [shared for shared in registry if shared not in earlier]:
            registry.remove(shared)
            if shared.open_cache is not None:
                owner.callback(shared.open_cache.close)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> None:
    """Drop pytest's references to the test's fixtures, and to its frames if it has failed."""
    getattr(item, "funcargs", {}).clear()
    for name in ("last_exc", "last_type", "last_value", "last_traceback"):
        vars(sys).pop(name, None)


@pytest.fixture(scope="session", autouse=True)
def _imports_open_no_caches() -> None:
    if _ownerless:
        pytest.fail(f"an import opened these caches; make each a fixture: {_ownerless}", pytrace=False)


@pytest.fixture(scope="module", autouse=True)
def _module_closes_its_caches(request: pytest.FixtureRequest) -> Iterator[None]:
    with contextlib.ExitStack() as stack, own_backends(stack):
        yield

    _fail_if_caches_are_open(f"{request.node.nodeid} left these caches open", vars(request.module).values())


@pytest.fixture(autouse=True)
def _no_caches_of_earlier_tests(request: pytest.FixtureRequest) -> Iterator[None]:
    # A log record does not name its cache, so it cannot be filtered.
    if "caplog" in request.fixturenames:
        _fail_if_caches_are_open("this test reads the log, but earlier ones left these caches open")

    with contextlib.ExitStack() as stack, own_backends(stack):
        yield


@pytest.fixture(autouse=True)
def _test_releases_the_lock_of_all_caches(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail the test that has kept the lock, instead of letting the threads of later tests hang."""
    yield

    if queues._lock._is_owned() and not request.node.get_closest_marker("own_process"):
        queues._lock._release_save()
        pytest.fail("an interrupt left the single-flight lock held; mark this test `own_process`", pytrace=False)
