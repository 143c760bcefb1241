"""Helpers for several test files: the visible state of an in-process cache, waits with a hang guard, a profiler."""

import asyncio
import ctypes
import gc
import inspect
import sys
import time
from collections.abc import Callable
from types import CodeType
from typing import Any

from distributed_consistent_cache import Cache, _core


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


async def wait_until_async(condition: Callable[[], bool], *, seconds: float = 60.0) -> None:
    """`wait_until` for a task. The other tasks of the event loop run meanwhile."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"waited {seconds:g} s for {_source_of(condition)}"
        await asyncio.sleep(0.005)


def run_background_ticks(cache: Cache, count: int = 1) -> None:
    """Run the cache's background work in this thread, `count` times.

    In the process, a tick is a gossip round and a step of dictionary training. On servers, it is a heartbeat, retries,
    lease renewal, repair and an audit. It advances no clock, so backoffs and the report interval still apply.
    """
    for _ in range(count):
        _core._run_background_tick(cache)


def hold_gil(seconds: float) -> None:
    """Sleep for less than a second without releasing the GIL."""
    ctypes.PyDLL(None).usleep(round(seconds * 1_000_000))


def code_called(call: Callable[[], object]) -> list[CodeType]:
    """The code of each Python function that a call runs, in a program without greenlets."""
    # Once another test has imported one of these, each round trip asks it for a hub.
    hidden = {name: sys.modules.pop(name) for name in sys.modules.keys() & {"gevent", "eventlet"}}

    called: list[CodeType] = []
    gc.disable()
    sys.setprofile(lambda frame, event, _: called.append(frame.f_code) if event == "call" else None)
    try:
        call()
    finally:
        sys.setprofile(None)
        gc.enable()
        sys.modules.update(hidden)
    return called


def functions_called(call: Callable[[], object]) -> list[str]:
    """The names of `code_called`."""
    return [code.co_qualname for code in code_called(call)]


def _source_of(function: Callable[[], bool]) -> str:
    try:
        return inspect.getsource(function).strip()
    except (OSError, TypeError):
        return repr(function)
