"""Lets a thread with a small stack use Python's compiler, which recurses in C and would overflow it."""

from collections.abc import Callable
from typing import Final, TypeVar

from .._core import _is_stack_low
from .._runtime.green import unpatched
from .._runtime.threads import run_as_daemon

_Result = TypeVar("_Result")

# That of a main thread, which has usually imported the file.
_STACK_BYTES: Final = 8 << 20


def with_large_stack(work: Callable[[], _Result]) -> _Result:
    """Return `work()`. If this thread's stack is low, a new thread makes the call."""
    if not _is_stack_low():
        return work()

    results: list[_Result] = []
    errors: list[BaseException] = []
    running = unpatched("_thread", "allocate_lock")()

    def run() -> None:
        try:
            # The stack size is a setting of the process, which another thread may just have changed back.
            results.append(with_large_stack(work))
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            errors.append(error)
        finally:
            running.release()

    running.acquire()
    _start_large_thread(run)
    running.acquire()

    if errors:
        raise errors.pop()
    return results[0]


def _start_large_thread(run: Callable[[], None]) -> None:
    set_stack_size = unpatched("_thread", "stack_size")
    previous = set_stack_size(_STACK_BYTES)
    try:
        unpatched("_thread", "start_new_thread")(run_as_daemon, (run,))
    finally:
        # Of two concurrent callers, only one has seen the program's own setting.
        if previous != _STACK_BYTES:
            set_stack_size(previous)
