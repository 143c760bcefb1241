"""Cooperation with gevent and eventlet. Rust calls `current_driver`; neither library is imported unless the user has.

A greenlet that waits for a server sleeps on a semaphore. One more greenlet, the pump, watches the file descriptor that
stands for all connections of the thread, and wakes those whose replies have arrived.
"""

from __future__ import annotations

import contextlib
import importlib
import sys
import weakref
from typing import TYPE_CHECKING, Any, Final, Protocol

from .._base.foreign import warn_missing
from .._core import _LoopExecutor

if TYPE_CHECKING:
    from collections.abc import Iterator

# The longest sleep of the pump, and the pause between two tries for a lock that is not cooperative.
_PUMP_SECONDS: Final = 1.0
_LOCK_POLL_SECONDS: Final = 0.005

# Objects whose `attach` method is called on a hub's thread, when a greenlet first calls a server there.
on_new_hub: Final[weakref.WeakSet[Any]] = weakref.WeakSet()


class Gate(Protocol):
    """A lock or a semaphore."""

    def acquire(self, blocking: bool = ..., timeout: float = ...) -> bool: ...
    def release(self) -> object: ...


def _warn_if_imported(module: str, missing_name: str) -> None:
    # A module that another thread is still importing has no `get_hub` yet.
    if hasattr(sys.modules.get(module), "get_hub"):
        warn_missing(missing_name, "each call to a server blocks all greenlets of its thread")


class _Gevent:
    """What the driver needs of gevent."""

    @staticmethod
    def hub() -> Any:
        """Return the hub of this thread, unless there is none or the caller is the hub itself."""
        # The public `get_hub` would create one.
        find_hub = getattr(sys.modules.get("gevent._hub_local"), "get_hub_if_exists", None)
        if find_hub is None:
            _warn_if_imported("gevent", "gevent._hub_local.get_hub_if_exists")
            return None

        hub = find_hub()
        return None if hub is None or hub.dead or sys.modules["greenlet"].getcurrent() is hub else hub

    def __init__(self) -> None:
        gevent = importlib.import_module("gevent")
        self.spawn = gevent.spawn_raw
        self.sleep = gevent.sleep
        self.timeout = gevent.Timeout
        self.semaphore = importlib.import_module("gevent.lock").Semaphore
        self._wait_read = importlib.import_module("gevent.socket").wait_read

    def wait_readable(self, descriptor: int, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            self._wait_read(descriptor, seconds)


class _Eventlet:
    """What the driver needs of eventlet."""

    @staticmethod
    def hub() -> Any:
        """See `_Gevent.hub`."""
        local = getattr(sys.modules.get("eventlet.hubs"), "_threadlocal", None)
        if local is None:
            _warn_if_imported("eventlet.hubs", "eventlet.hubs._threadlocal")
            return None

        hub = getattr(local, "hub", None)
        return None if hub is None or sys.modules["greenlet"].getcurrent() is hub.greenlet else hub

    def __init__(self) -> None:
        eventlet = importlib.import_module("eventlet")
        self.spawn = eventlet.spawn_n
        self.sleep = eventlet.sleep
        self.timeout = eventlet.Timeout
        self.semaphore = eventlet.Semaphore
        self._trampoline = eventlet.hubs.trampoline

    def wait_readable(self, descriptor: int, seconds: float) -> None:
        with contextlib.suppress(TimeoutError):
            self._trampoline(descriptor, read=True, timeout=seconds, timeout_exc=TimeoutError)


class HubDriver:
    """The server requests of the greenlets of one hub, for all caches."""

    def __init__(self, library: _Gevent | _Eventlet) -> None:
        self.library = library
        self.executor = _LoopExecutor()
        # The semaphores of the waiting greenlets, by call number.
        self._waiting: dict[int, Gate] = {}
        self._is_pumping = False

    def wait(self, number: int) -> None:
        """Send what is queued, and sleep until this call can continue."""
        gate = self._waiting[number] = self.library.semaphore(0)
        try:
            while True:
                timeout = self._turn()
                if number not in self._waiting:
                    return

                if not self._is_pumping:
                    self._is_pumping = True
                    self.library.spawn(self._pump)
                # The pump may be asleep past this call's timer.
                if gate.acquire(timeout=timeout):
                    return
        finally:
            self._waiting.pop(number, None)

    def _turn(self) -> float | None:
        """Wake the calls that can continue, and return the most seconds until the next turn."""
        if not self.executor.is_in_this_process:
            # In a forked child, the parent's calls never end.
            return None

        turn = self.executor.turn()
        for number in turn.finished:
            if (gate := self._waiting.pop(number, None)) is not None:
                gate.release()
        return turn.timeout

    def _pump(self) -> None:
        try:
            while self._waiting and self.executor.is_in_this_process:
                timeout = self._turn()
                if self._waiting:
                    self.library.wait_readable(self.executor.fileno(), _PUMP_SECONDS if timeout is None else timeout)
        finally:
            self._is_pumping = False


def current_driver() -> HubDriver | None:
    """Return the driver of this thread's hub, if the caller may switch to one."""
    if "greenlet" not in sys.modules or sys.platform == "win32":
        return None

    for library in (_Gevent, _Eventlet):
        if (hub := library.hub()) is not None:
            driver: HubDriver | None = getattr(hub, "_dcc_driver", None)
            if driver is None or not driver.executor.is_in_this_process:
                driver = hub._dcc_driver = HubDriver(library())
                for waiting in list(on_new_hub):
                    waiting.attach()
            return driver
    return None


def closed_gate() -> Gate:
    """Return something for the calling thread or greenlet to wait on, until another releases it."""
    if (driver := current_driver()) is not None:
        semaphore: Gate = driver.library.semaphore(0)
        return semaphore

    lock: Gate = unpatched("_thread", "allocate_lock")()
    lock.acquire()
    return lock


def sleep(seconds: float) -> None:
    """Sleep, and let other greenlets run even if `time` is not patched."""
    driver = current_driver()
    (unpatched("time", "sleep") if driver is None else driver.library.sleep)(seconds)


def time_limit(seconds: float | None) -> contextlib.AbstractContextManager[object]:
    """Return a block that raises TimeoutError in a greenlet after this time. In a thread it does nothing."""
    if seconds is None or (driver := current_driver()) is None:
        return contextlib.nullcontext()

    block: contextlib.AbstractContextManager[object] = driver.library.timeout(seconds, TimeoutError)
    return block


@contextlib.contextmanager
def holding(lock: Gate) -> Iterator[None]:
    """Hold a lock that may date from before monkey-patching, and whose holder may switch greenlets."""
    while not lock.acquire(current_driver() is None):
        sleep(_LOCK_POLL_SECONDS)
    try:
        yield
    finally:
        lock.release()


def unpatched(module: str, name: str) -> Any:
    """Return a function of the standard library as it was before gevent or eventlet replaced it.

    A daemon thread must use those. A replaced function would give it a hub, which can crash when the process exits.
    """
    monkey = sys.modules.get("gevent.monkey")
    patcher = sys.modules.get("eventlet.patcher")
    if monkey is not None and monkey.is_object_patched(module, name):
        return monkey.get_original(module, name)
    if patcher is not None and patcher.is_monkey_patched(module.lstrip("_")):
        return getattr(patcher.original(module), name)
    return getattr(sys.modules[module], name)
