"""Marks the calls that Django's `cache` session engine makes, and fails a request whose session cannot be read.

The engine catches every error of that read. It then treats the visitor as logged out, and deletes the cookie. Its
methods are therefore wrapped, to raise the error of this backend again. Other backends are not affected.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
from typing import TYPE_CHECKING, Any, Final

from django.contrib.sessions.backends.cache import SessionStore

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

SESSION_ENGINE: Final = "django.contrib.sessions.backends.cache"

# The failures of the engine's method that is running.
_failures: contextvars.ContextVar[list[Exception]] = contextvars.ContextVar("session_failures")


def is_session_call() -> bool:
    """Return whether the caller is the session engine."""
    return _failures.get(None) is not None


def note_unreachable(error: Exception) -> None:
    """Record that a call gave up waiting for its server."""
    _failures.get([]).append(error)


@contextlib.contextmanager
def _raising_failures(store: Any) -> Iterator[None]:
    failures: list[Exception] = []
    key = store._session_key

    token = _failures.set(failures)
    try:
        yield
    finally:
        _failures.reset(token)

    if failures:
        store._session_key = key
        raise failures[0]


def _wrapped(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        with _raising_failures(self):
            return method(self, *args, **kwargs)

    return wrapper


def _wrapped_async(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    async def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        with _raising_failures(self):
            return await method(self, *args, **kwargs)

    return wrapper


def wrap_session_engine() -> None:
    """Wrap the engine, once."""
    store: Any = SessionStore
    if hasattr(store, "_dcc_is_wrapped"):
        return
    store._dcc_is_wrapped = True

    for name in ("load", "save", "exists", "delete"):
        setattr(store, name, _wrapped(getattr(store, name)))
        # Django has the async methods from 5.1 on.
        if hasattr(store, f"a{name}"):
            setattr(store, f"a{name}", _wrapped_async(getattr(store, f"a{name}")))
