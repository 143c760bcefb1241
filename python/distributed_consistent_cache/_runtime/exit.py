"""Delivers pending invalidations and the last summary in processes that end without running `atexit` functions.

  a child of `multiprocessing`    leaves through `os._exit`          the hook that runs before threads are joined
  a worker of its `Pool`          gets SIGTERM when the pool ends    the signal waits while an invalidation is pending
  a child of Celery's pool        leaves through `os._exit`          Celery's signal
  RQ's work horse                 leaves through `os._exit`          that function is wrapped
  uvicorn                         raises SIGTERM after its shutdown  `signal.raise_signal` is wrapped

RQ and uvicorn have no hook that works once they run, and the application may import this package only then. Each
function is wrapped only in a process that has imported them. The native module handles any other exit.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import sys
import threading
from typing import TYPE_CHECKING, Any, Final

from .._base.foreign import has_private
from .._core import _deliver_pending, _has_pending, _Sigterm
from .green import unpatched
from .threads import log_raised, run_as_daemon

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import ModuleType

# How often a process with pending invalidations looks for SIGTERM.
_POLL_SECONDS: Final = 0.02

_wrapped_names: Final[set[str]] = set()


def _deliver() -> None:
    try:
        _deliver_pending()
    except Exception:  # noqa: BLE001 - the exit must go on
        log_raised("pending invalidations were not delivered at exit, so old values may be served; repeat those writes")


def _on_celery_shutdown(**_: object) -> None:
    _deliver_pending()


def _deliver_before(module: ModuleType, name: str, is_exit: Callable[..., bool]) -> None:
    """Wrap a function that may end the process, once. is_exit: gets its arguments."""
    if name in _wrapped_names:
        return
    _wrapped_names.add(name)
    function = getattr(module, name)

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        try:
            if is_exit(*args):
                _deliver()
        finally:
            function(*args, **kwargs)

    setattr(module, name, wrapper)


def _is_work_horse(*_: object) -> bool:
    return "RQ_JOB_ID" in os.environ


def _has_default_action(number: int) -> bool:
    return number in (signal.SIGTERM, signal.SIGINT) and signal.getsignal(number) == signal.SIG_DFL


def _watch_hosts() -> None:
    # Each host has imported its module by now, so other programs import nothing here.
    if shutdown := getattr(sys.modules.get("celery.signals"), "worker_process_shutdown", None):
        shutdown.connect(_on_celery_shutdown)
    _wrap_exits()


def _wrap_exits() -> None:
    if "rq.worker" in sys.modules:
        _deliver_before(os, "_exit", _is_work_horse)
    if "uvicorn.server" in sys.modules:
        _deliver_before(signal, "raise_signal", _has_default_action)


def _hold_sigterm() -> None:
    sleep = unpatched("time", "sleep")
    while True:
        try:
            while _has_pending() and not _Sigterm.has_arrived():
                sleep(_POLL_SECONDS)
            if _Sigterm.has_arrived():
                _deliver()
        finally:
            _Sigterm.resume()

        # A call that failed just now has found the signal still postponed.
        if not (_has_pending() and _Sigterm.postpone()):
            return


def after_failed_call() -> None:
    """Prepare for an abrupt end. The native module runs this between two bytecodes, so it takes no Python lock."""
    _wrap_exits()

    parent_process = getattr(sys.modules.get("multiprocessing"), "parent_process", None)
    is_child = parent_process is not None and parent_process() is not None
    if is_child and _has_pending() and _Sigterm.postpone():
        try:
            unpatched("_thread", "start_new_thread")(run_as_daemon, (_hold_sigterm,))
        except RuntimeError:
            _Sigterm.resume()


# The hook that `concurrent.futures` uses. It raises if the interpreter is already ending.
if has_private(threading, "_register_atexit", "a child of multiprocessing may exit with undelivered invalidations"):
    with contextlib.suppress(RuntimeError):
        threading._register_atexit(_deliver)  # type: ignore[attr-defined]
_watch_hosts()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_watch_hosts)
