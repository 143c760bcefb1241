"""Context variables that a new thread does not inherit. Used for the running computations and the open transactions.

On free-threaded Python, a thread starts with a copy of its creator's context. It would then count as part of the
creator's transaction or computation, and a pool's worker would do so for all later jobs.

Invariant: a value still reaches code that is given a copy of the context, as by a task or `asyncio.to_thread`.
"""

from __future__ import annotations

import sys
import threading
from contextvars import ContextVar, Token
from typing import Final, Generic, TypeVar, cast

from .foreign import has_private

T = TypeVar("T")

_probe: Final[ContextVar[object]] = ContextVar("dcc_probe")
_owner_probe: Final[ContextVar[None]] = ContextVar("dcc_owner_probe")


def _is_in_initial_context() -> bool:
    """Return whether the caller runs in the context that its thread was started with, and not in a copy."""
    initial = getattr(threading.current_thread(), "_context", None)
    sentinel = object()
    token = _probe.set(sentinel)
    try:
        return initial is not None and initial.get(_probe) is sentinel
    finally:
        _probe.reset(token)


class Ownership:
    """Tells the context that has made an object from the contexts that were copied from it."""

    __slots__ = ("_token",)

    def __init__(self) -> None:
        self._token = _owner_probe.set(None)

    def is_own(self) -> bool:
        """Return whether the current context made it. A token works only in that context."""
        try:
            _owner_probe.reset(self._token)
        except (ValueError, RuntimeError):
            return False
        self._token = _owner_probe.set(None)
        return True


class _Uninherited(Generic[T]):
    """A `ContextVar` that stores each value with the thread that set it."""

    def __init__(self, name: str, default: T) -> None:
        self._default = default
        self._variable: ContextVar[tuple[T, int | None]] = ContextVar(name, default=(default, None))

    def get(self) -> T:
        value, thread = self._variable.get()
        is_inherited = thread is not None and thread != threading.get_ident() and _is_in_initial_context()
        return self._default if is_inherited else value

    def set(self, value: T) -> Token[tuple[T, int | None]]:
        return self._variable.set((value, threading.get_ident()))

    def reset(self, token: Token[tuple[T, int | None]]) -> None:
        self._variable.reset(token)


def context_variable(name: str, default: T) -> ContextVar[T]:
    """Return a variable that has its default in a new thread. Use only its `get`, `set` and `reset`."""
    if getattr(sys.flags, "thread_inherit_context", False):
        effect = "a new thread counts as part of its creator's transaction or computation"
        has_private(threading.Thread(name="probe"), "_context", effect)
        return cast("ContextVar[T]", _Uninherited(name, default))
    return ContextVar(name, default=default)
