"""Python code for background threads: event callbacks and logging. Rust imports this module by name.

At exit, Python may end any daemon thread at any point, which aborts the process if it has Rust frames on its stack.
So callbacks are called from Python, and each of our threads begins with `run_as_daemon`.
"""

import _thread
import contextlib
import contextvars
import logging
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, cast

from .._base.text import escape_text
from .._core import _park_at_exit
from .django_db import close_connections
from .green import on_new_hub, unpatched
from .hub_calls import HubCalls

if TYPE_CHECKING:
    from types import TracebackType

    from .._core import Event, _Feed

# How long a background record waits for a busy hub of gevent. Then the log thread runs the handlers itself.
_HUB_SECONDS: Final = 0.5
# The longest that a stuck log handler delays a fork.
_FORK_SECONDS: Final = 1.0

# Held while the log thread runs handlers. A child that is forked then would inherit their locks, such as stderr's.
_log_lock: Any
_log_calls: HubCalls
# The signals that the program blocks. Our native threads block all, and so would any process that a handler starts.
_program_mask: "set[int | signal.Signals] | None" = None
# `logging` refers to handlers weakly.
_exit_handlers: Final[list[logging.Handler]] = []


def start_thread(name: str, target: Callable[..., object], *args: Any) -> None:
    """Start a daemon thread. It is a real thread even after monkey-patching, so it may block in native code."""
    if (start := unpatched("_thread", "start_new_thread")) is _thread.start_new_thread:
        # On free-threaded Python it would inherit the caller's context variables, and keep their values alive.
        thread = threading.Thread(target=run_as_daemon, args=(target, *args), name=name, daemon=True)
        contextvars.Context().run(thread.start)
    else:
        start(run_as_daemon, (target, *args))


def run_as_daemon(target: Callable[..., object], *args: Any) -> None:
    """Run the function of a thread that the exit does not wait for."""
    _park_at_exit()
    target(*args)


def listen(feed: "_Feed") -> None:
    """Pass the events of a cache to its callbacks, until the cache is closed or collected."""
    while (events := feed.next()) is not None:
        for event in events:
            _call_all(feed, event)
        # Hold no references while idle: a callback may keep the cache alive.
        del events, event
        close_connections()


def _call_all(feed: "_Feed", event: "Event") -> None:
    for callback in feed.callbacks():
        try:
            callback(event)
        except BaseException:  # noqa: BLE001 - there is no caller to raise it to
            log_raised("a callback of Cache.on_event raised")


def log_raised(message: str, error: BaseException | None = None) -> None:
    """Log a message with an exception, by default the one being handled.

    Control characters are escaped, except line breaks.
    """
    logger = logging.getLogger("distributed_consistent_cache")
    if not logger.isEnabledFor(logging.ERROR):
        return

    exc_info = sys.exc_info() if error is None else (type(error), error, error.__traceback__)
    record = logger.makeRecord(logger.name, logging.ERROR, __file__, 0, "%s", (escape_text(message),), exc_info)
    # A formatter uses `exc_text` instead of formatting the exception itself.
    record.exc_text = escape_text("".join(traceback.format_exception(*exc_info)).rstrip("\n"), keep="\n")
    logger.handle(record)


def start_log_thread(has_records: Callable[[], bool], flush: Callable[[], None]) -> None:
    """Start the thread that logs the queued records, and then ends."""

    def flush_between_forks() -> None:
        with _log_lock:
            flush()
            # A handler may have written to a table.
            close_connections()

    def run() -> None:
        # The locks of eventlet lose a wakeup that comes from another thread, so only its hub may run handlers.
        patcher = sys.modules.get("eventlet.patcher")
        is_eventlet = patcher is not None and patcher.is_monkey_patched("socket")
        while has_records():
            _log_calls.run(flush_between_forks, -1 if is_eventlet else _HUB_SECONDS)

    def run_with_signals() -> None:
        if _program_mask is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, _program_mask)
        run()

    try:
        start_thread("cache-log", run_with_signals)
    except RuntimeError:
        # From Python 3.12 on, no thread starts once the exit has begun.
        run()


def flush_at_log_shutdown(flush_queue: Callable[[], None]) -> None:
    """Log the records that later exit functions queue, as by dropping a cache. No log thread starts for them."""

    # `logging.shutdown` flushes the newest handler first, while the others are still open.
    class ExitHandler(logging.NullHandler):
        def flush(self) -> None:
            flush_queue()

    _exit_handlers.append(ExitHandler())


def log_on_this_hub() -> None:
    """In a monkey-patched program, let this thread's hub run the handlers: they use its locks and sockets."""
    _log_calls.attach()
    _note_signal_mask()


def _note_signal_mask() -> None:
    global _program_mask  # noqa: PLW0603 - the program may block signals after the import
    if hasattr(signal, "pthread_sigmask"):
        _program_mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())


def _reset_log() -> None:
    global _log_lock, _log_calls  # noqa: PLW0603 - a forked child needs new ones
    _log_lock = unpatched("_thread", "RLock")()
    _log_calls = HubCalls()
    # The program may be patched later, as a worker of gunicorn is.
    on_new_hub.add(_log_calls)


def _resume_log() -> None:
    # The fork may have given up waiting for the lock.
    with contextlib.suppress(RuntimeError):
        _log_lock.release()


def log_background(name: str, level_name: str, message: str) -> None:
    """Log a record of a background thread. This runs concurrently with the program's threads.

    One of them may be iterating over all loggers, as `Logger.setLevel` does. So a missing logger is not registered: the
    record goes to the handlers that it would inherit.
    """
    loggers = logging.root.manager.loggerDict
    ancestor = name
    while ancestor and not isinstance(loggers.get(ancestor), logging.Logger):
        ancestor = ancestor.rpartition(".")[0]

    logger = cast("logging.Logger", loggers.get(ancestor, logging.root))
    if ancestor != name:
        unregistered = logging.getLoggerClass()(name)
        unregistered.parent = logger
        logger = unregistered

    # `isEnabledFor` would take logging's global lock, which a signal handler's exception can leave held.
    level = getattr(logging, level_name)
    if level > logging.root.manager.disable and level >= logger.getEffectiveLevel():
        logger.handle(logger.makeRecord(name, level, __file__, 0, message, (), None))


def is_of_signal(error: BaseException, raised_in: "TracebackType | None") -> bool:
    """Return whether an exception came from a signal handler rather than from the code that it interrupted."""
    if not isinstance(error, Exception):
        # Logging itself never raises SystemExit or KeyboardInterrupt.
        return True

    handlers = [handler for number in signal.valid_signals() if callable(handler := signal.getsignal(number))]
    codes = {getattr(getattr(handler, "__func__", handler), "__code__", None) for handler in handlers}
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(raised_in))


_reset_log()
_note_signal_mask()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=lambda: _log_lock.acquire(timeout=_FORK_SECONDS), after_in_parent=_resume_log, after_in_child=_reset_log
    )
