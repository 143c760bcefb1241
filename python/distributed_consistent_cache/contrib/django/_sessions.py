"""Makes a request fail if its session cannot be read.

Django's `cache` engine catches every error of that read. It then treats the visitor as logged out, and deletes the
cookie. Its `load` is therefore wrapped, to raise the error of this backend again. Other backends are not affected.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
from typing import TYPE_CHECKING, Any, Final

from django.contrib.sessions.backends.cache import SessionStore

if TYPE_CHECKING:
    from collections.abc import Iterator

SESSION_ENGINE: Final = "django.contrib.sessions.backends.cache"

# The failures of the `load` that is running.
_failures: contextvars.ContextVar[list[Exception]] = contextvars.ContextVar("session_failures")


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


def wrap_session_engine() -> None:
    """Wrap the engine, once."""
    store: Any = SessionStore
    if hasattr(store, "_dcc_is_wrapped"):
        return
    store._dcc_is_wrapped = True

    plain_load = store.load
    # Django has `aload` from 5.1 on.
    plain_aload = getattr(store, "aload", None)

    @functools.wraps(plain_load)
    def load(self: Any) -> Any:
        with _raising_failures(self):
            return plain_load(self)

    store.load = load
    if plain_aload is not None:

        @functools.wraps(plain_aload)
        async def aload(self: Any) -> Any:
            with _raising_failures(self):
                return await plain_aload(self)

        store.aload = aload
