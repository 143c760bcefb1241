"""Marks the calls that Django's `cache` session engine makes, and fails a request whose session cannot be read.

The engine catches every error of that read. It then treats the visitor as logged out, and deletes the cookie. Its
methods are therefore wrapped, to raise the error of this backend again. Other backends are not affected.
With IGNORE_EXCEPTIONS nothing is raised: the request has an empty session, which keeps its cookie and is not saved.

In this engine and in `cached_db`, a session's read sees every earlier write (`begin_session_read`). That also holds for
a read outside Django's request handler, such as by Channels.
`cached_db` has the database to fall back on, so an outage fails none of its calls.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
from typing import TYPE_CHECKING, Any, Final

from django.contrib.sessions.backends import cached_db
from django.contrib.sessions.backends.cache import SessionStore

from ..._backends.web_request import DJANGO_REQUEST
from ..._operations.false_misses import UNREACHABLE
from ._overrides import in_thread
from ._requests import begin_session_read

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    # Takes a session store, and returns the context manager in which one of its methods runs.
    Block = Callable[[Any], contextlib.AbstractContextManager[object]]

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
def _raising_failures(store: Any) -> Iterator[list[Exception]]:
    failures: list[Exception] = []
    key = store._session_key

    token = _failures.set(failures)
    try:
        yield failures
    except UNREACHABLE:
        if not _ignores_exceptions(store):
            raise
    finally:
        _failures.reset(token)

    if failures:
        store._session_key = key
        if not _ignores_exceptions(store):
            raise failures[0]


def _ignores_exceptions(store: Any) -> bool:
    return getattr(store._cache, "_ignores_exceptions", False)


@contextlib.contextmanager
def _loading(store: Any) -> Iterator[None]:
    begin_session_read()
    with _raising_failures(store) as failures:
        yield
    if failures:
        store._dcc_unread_key = store.session_key
    else:
        vars(store).pop("_dcc_unread_key", None)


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


def _wrap(store: Any, name: str, block: Block) -> None:
    """Run a method of a session store, and its async form, inside a block."""
    method = getattr(store, name)
    is_save = name == "save"

    @functools.wraps(method)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        result = None
        with block(self):
            if not (is_save and _is_unread(self)):
                result = method(self, *args, **kwargs)
        if is_save and _may_keep_older_session(self):
            self._cache._delete_after_failed_read(self.cache_key)
        return result

    setattr(store, name, wrapper)

    # Django has the async methods from 5.1 on.
    if (async_method := getattr(store, f"a{name}", None)) is None:
        return

    @functools.wraps(async_method)
    async def async_wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        result = None
        with block(self):
            if not (is_save and _is_unread(self)):
                result = await async_method(self, *args, **kwargs)
        if is_save and _may_keep_older_session(self):
            await in_thread(self._cache._delete_after_failed_read, self.cache_key)
        return result

    setattr(store, f"a{name}", async_wrapper)


def _is_unread(store: Any) -> bool:
    """Return whether the session could not be read. A save would then overwrite the real one with an empty one."""
    return store.session_key is not None and store.session_key == getattr(store, "_dcc_unread_key", None)


def _may_keep_older_session(store: Any) -> bool:
    """Return whether a `cached_db` save may have left the old session in the cache.

    After a failed read of the session, the save's set is not retried. The old session would be served again when the
    server is back. So the caller deletes the key, because a delete is always retried.
    """
    stalls = getattr(store._cache, "_stalls", None)
    return stalls is not None and stalls.has_false_misses and isinstance(store, cached_db.SessionStore)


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
    _wrap(cached_db.SessionStore, "save", lambda _store: _falling_back())
