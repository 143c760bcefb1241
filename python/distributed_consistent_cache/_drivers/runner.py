"""Runs the coroutines of this package, and calls their factories for them: a trampoline.

A coroutine does not call a factory itself. It yields an `Invocation`, the runner calls the factory, and the coroutine
resumes with the outcome. So the frames between a memoized call and its function are off the stack while that function
recurses. The runner of threads is native: `src/py/miss/runner.rs`.

Invariant: the factory runs in the caller's thread, task and context, as if the coroutine had called it.
"""

from __future__ import annotations

import functools
import types
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from .._core import _check_room_for_miss, _is_awaitable, _Raised, _run_sync

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Generator

Raised: TypeAlias = _Raised
run_sync: Final = _run_sync

# A function, with its positional and its keyword arguments.
Invocation: TypeAlias = "tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]"


class Call(functools.partial[Any]):
    """One call of a memoized function."""

    __slots__ = ()


def invocation_of(factory: Callable[[], Any]) -> Invocation:
    """Return the call of a factory. A `Call` is unpacked, because it would count against the recursion limit too."""
    return (factory.func, factory.args, factory.keywords) if type(factory) is Call else (factory, (), {})


@types.coroutine
def invoke(invocation: Invocation) -> Generator[Invocation, Any, Any]:
    """Have the runner make a call, and return its value."""
    return (yield invocation)


class TaskRun:
    """A coroutine that runs in a task. Between two calls of `advance`, the caller makes one invocation for it."""

    __slots__ = ("_coroutine", "error", "value")

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._coroutine = coroutine
        # The outcome of the last invocation. In the end, `value` is the coroutine's result.
        self.value: Any = None
        self.error: BaseException | None = None

    @types.coroutine
    def advance(self) -> Generator[Any, Any, Invocation | None]:
        """Run the coroutine up to its next invocation, and return that. Returns None at its end."""
        while True:
            try:
                step = self._coroutine.send(self.value) if self.error is None else self._coroutine.throw(self.error)
            except StopIteration as stop:
                self.value = stop.value
                return None
            finally:
                # The exception's traceback has this frame, so keeping it would make a reference cycle.
                self.error = None

            if type(step) is tuple:
                return step

            # The coroutine waits for the event loop.
            try:
                self.value = yield step
            except BaseException as error:  # noqa: BLE001 - raised again in the coroutine
                self.error = error

    def result(self) -> Any:
        """Return the coroutine's result, or raise that if it is a `Raised`."""
        if type(self.value) is not Raised:
            return self.value
        try:
            raise self.value.error
        finally:
            self.value = None


async def run_async(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Like `run_sync`, in a task. It awaits the result of a factory if that is awaitable."""
    run = TaskRun(coroutine)
    while invocation := await run.advance():
        function, args, kwargs = invocation
        try:
            _check_room_for_miss()
            value = function(*args, **kwargs)
            run.value = await value if _is_awaitable(value) else value
        except BaseException as error:  # noqa: BLE001 - raised again in the coroutine
            run.error = error
    return run.result()
