"""Runs the coroutines of this package, and calls their factories for them: a trampoline.

A coroutine does not call a factory itself. It suspends, the runner calls the factory, and the coroutine resumes with
the outcome. So the ten frames between a memoized call and its function are off the stack while that function recurses.

Invariant: the factory runs in the caller's thread, task and context, as if the coroutine had called it.
"""

from __future__ import annotations

import functools
import types
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast

from .._core import _check_room_for_miss
from .awaitables import is_awaitable

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Generator

_Result = TypeVar("_Result")


class Raised(NamedTuple):
    """An exception from a factory. It is returned, because a coroutine would turn StopIteration into RuntimeError."""

    error: Exception


class Call(functools.partial[Any]):
    """One call of a memoized function."""

    __slots__ = ()


class Invocation:
    """Await it to have the runner call a factory."""

    __slots__ = ("args", "error", "function", "kwargs", "value")

    function: Callable[..., Any]
    args: tuple[Any, ...]
    value: Any

    def __init__(self, factory: Callable[[], Any]) -> None:
        # Calling a `Call` would count against the recursion limit too.
        if type(factory) is Call:
            self.function = factory.func
            self.args = factory.args
            self.kwargs = factory.keywords
        else:
            self.function = factory
            self.args = ()
            self.kwargs = {}
        self.error: BaseException | None = None

    def __await__(self) -> Generator[Invocation, None, Any]:
        yield self
        if self.error is None:
            return self.value
        try:
            raise self.error
        finally:
            # Break the reference cycle between the exception, its traceback and this frame.
            self.error = None


def _unwrap(result: Any) -> Any:
    if type(result) is not Raised:
        return result
    try:
        raise result.error
    finally:
        del result


def run_sync(coroutine: Coroutine[Any, Any, _Result | Raised]) -> _Result:
    """Run a coroutine that suspends only for its factories. Returns its result, or raises that if it is a `Raised`."""
    # In a list, because the result may hold an exception, which this frame must not keep.
    results = []
    while True:
        try:
            call = coroutine.send(None)
        except StopIteration as stop:
            results.append(stop.value)
            break

        assert type(call) is Invocation, "the coroutine suspended"
        try:
            call.value = call.function(*call.args, **call.kwargs)
        except BaseException as error:  # noqa: BLE001 - raised again in the coroutine
            call.error = error
    return cast("_Result", _unwrap(results.pop()))


@types.coroutine
def run_async(coroutine: Coroutine[Any, Any, Any]) -> Generator[Any, Any, Any]:
    """Like `run_sync`, in a task. It awaits the result of a factory if that is awaitable."""
    # In lists, because both may hold an exception, which this frame must not keep.
    arguments: list[Any] = [None]
    results = []
    step: Callable[[Any], Any] = coroutine.send
    while True:
        try:
            call = step(arguments.pop())
        except StopIteration as stop:
            results.append(stop.value)
            break

        step = coroutine.send
        if type(call) is Invocation:
            arguments.append(None)
            try:
                _check_room_for_miss()
                call.value = value = call.function(*call.args, **call.kwargs)
                if is_awaitable(value):
                    # Nuitka's coroutines pass `isinstance` and `==`, but `yield from` rejects them.
                    is_native = type(value) is types.CoroutineType or type(value) is types.GeneratorType
                    call.value = yield from cast("Any", value) if is_native else value.__await__()
            except BaseException as error:  # noqa: BLE001 - raised again in the coroutine
                call.error = error
            continue

        # The coroutine waits for the event loop.
        try:
            arguments.append((yield call))
        except GeneratorExit:
            coroutine.close()
            raise
        except BaseException as error:  # noqa: BLE001 - raised again in the coroutine
            step = coroutine.throw
            arguments = [error]
    return _unwrap(results.pop())
