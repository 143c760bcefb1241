"""Marks the calls that Django's `cache` session engine makes, and fails a request whose session cannot be read.

The engine catches every error of that read. It then treats the visitor as logged out, and deletes the cookie. Its
methods are therefore wrapped, to raise the error of this backend again. Other backends are not affected.

This engine and `cached_db` read a session freshly, also outside Django's handler, as Channels does.
`cached_db` has the database to fall back on, so an outage fails none of its calls.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
from typing import TYPE_CHECKING, Any, Final

from django.contrib.sessions.backends import cached_db
from django.contrib.sessions.backends.cache import SessionStore

from .._web_request import DJANGO_REQUEST
from ._requests import begin_session_read

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    # A block around a method of the session store that it is given.
    Block = Callable[[Any], contextlib.AbstractContextManager[None]]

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


def _loading(store: Any) -> contextlib.AbstractContextManager[None]:
    begin_session_read()
    return _raising_failures(store)


@contextlib.contextmanager
def _falling_back() -> Iterator[None]:
    """Keep failed writes from raising in a request that changes data."""
    token = DJANGO_REQUEST.set(None)
    try:
        yield
    finally:
        DJANGO_REQUEST.reset(token)


def _loading_with_database(_store: Any) -> contextlib.AbstractContextManager[None]:
    begin_session_read()
    return _falling_back()


@contextlib.contextmanager
def _saving_with_database(store: Any) -> Iterator[None]:
    with _falling_back():
        yield

    # A set after a failed read is not retried, so the cache would keep the older session. A delete is.
    follows_failed_read = getattr(store._cache, "_follows_failed_read", None)
    if follows_failed_read is not None and follows_failed_read(store.cache_key):
        store._cache.delete(store.cache_key)


def _wrap(store: Any, name: str, block: Block) -> None:
    """Run a method of a session store, and its async form, inside a block."""
    method = getattr(store, name)

    @functools.wraps(method)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        with block(self):
            return method(self, *args, **kwargs)

    setattr(store, name, wrapper)

    # Django has the async methods from 5.1 on.
    if (async_method := getattr(store, f"a{name}", None)) is None:
        return

    @functools.wraps(async_method)
    async def async_wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        with block(self):
            return await async_method(self, *args, **kwargs)

    setattr(store, f"a{name}", async_wrapper)


def wrap_session_engine() -> None:
    """Wrap the engines, once."""
    store: Any = SessionStore
    if hasattr(store, "_dcc_is_wrapped"):
        return
    store._dcc_is_wrapped = True

    _wrap(store, "load", _loading)
    for name in ("save", "exists", "delete"):
        _wrap(store, name, _raising_failures)
    _wrap(cached_db.SessionStore, "load", _loading_with_database)
    _wrap(cached_db.SessionStore, "save", _saving_with_database)
