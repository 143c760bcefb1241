"""Marks the calls of a Flask app's session interface, and keeps a session whose read has failed.

An interface such as Flask-Session's takes a miss for a new visitor, and its next save replaces the cookie. So a failed
read raises. If the backend ignores exceptions, the request has an empty session instead, which is not saved.
"""

from __future__ import annotations

import functools
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

# In the WSGI environment of a request whose session could not be read.
_IS_UNREAD: Final = "distributed_consistent_cache.session_is_unread"

# The WSGI environment, while the interface opens or saves the session of its request.
_environ: Final[ContextVar[dict[str, Any] | None]] = ContextVar("dcc_session_environ", default=None)


def is_session_call() -> bool:
    """Return whether the caller is a session interface."""
    return _environ.get() is not None


def note_failed_read() -> None:
    """Record that a read has got no answer, if the caller is a session interface."""
    if (environ := _environ.get()) is not None:
        environ[_IS_UNREAD] = True


def _call_marked(environ: dict[str, Any], method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    token = _environ.set(environ)
    try:
        return method(*args, **kwargs)
    finally:
        _environ.reset(token)


def wrap_session_interface(interface: Any) -> None:
    """Wrap the two public methods of an app's interface, once."""
    attributes = getattr(interface, "__dict__", None)
    if attributes is None or "_dcc_is_wrapped" in attributes:
        return

    from flask import has_request_context, request

    open_session = interface.open_session
    save_session = interface.save_session

    @functools.wraps(open_session)
    def open_marked(app: Any, request: Any) -> Any:
        request.environ.pop(_IS_UNREAD, None)
        return _call_marked(request.environ, open_session, app, request)

    @functools.wraps(save_session)
    def save_unless_unread(*args: Any, **kwargs: Any) -> Any:
        environ = request.environ if has_request_context() else {}
        return None if _IS_UNREAD in environ else _call_marked(environ, save_session, *args, **kwargs)

    attributes.update(_dcc_is_wrapped=True, open_session=open_marked, save_session=save_unless_unread)
