"""Helpers for several test files: the visible state of an in-process cache, a wait with a hang guard, a profiler."""

import gc
import inspect
import sys
import time
from collections.abc import Callable
from typing import Any

from distributed_consistent_cache import Cache


def state(cache: Cache) -> tuple[Any, ...]:
    """All that can be seen of a cache without using an entry: what each node holds of each key, and what it counts."""
    keys = sorted(cache)
    nodes = cache.nodes()
    held = {(node.id, key): cache.node(node.id).get(key) for node in nodes if node.state == "live" for key in keys}
    return len(cache), held, [repr(node) for node in nodes], {key: cache.owners(key) for key in keys}


def copies(cache: Cache, key: str) -> int:
    """How many live nodes hold the key now."""
    live = [node.id for node in cache.nodes() if node.state == "live"]
    return sum(cache.node(node).get(key)[1] >= 0 for node in live)


def owners_hold(cache: Cache, key: str) -> list[tuple[Any, int]]:
    """What each owner of the key says it is."""
    return [cache.node(owner).get(key) for owner in cache.owners(key)]


def wait_until(condition: Callable[[], bool], *, seconds: float = 60.0) -> None:
    """Poll every few milliseconds until the condition is true. After `seconds` the test fails with its source."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"waited {seconds:g} s for {_source_of(condition)}"
        time.sleep(0.005)


def functions_called(call: Callable[[], object]) -> list[str]:
    """The name of each Python function that a call runs."""
    called: list[str] = []
    gc.disable()
    sys.setprofile(lambda frame, event, _: called.append(frame.f_code.co_qualname) if event == "call" else None)
    try:
        call()
    finally:
        sys.setprofile(None)
        gc.enable()
    return called


def _source_of(function: Callable[[], bool]) -> str:
    try:
        return inspect.getsource(function).strip()
    except (OSError, TypeError):
        return repr(function)
