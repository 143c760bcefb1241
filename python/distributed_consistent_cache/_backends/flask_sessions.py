"""Marks the calls of a Flask app's session interface, and keeps a session whose read has failed.

An interface such as Flask-Session's takes a miss for a new visitor, and its next save replaces the cookie. So a failed
read raises. If the backend ignores exceptions, the request has an empty session instead, which is not saved.

A slow request must not undo a logout. So a session that the request has read is saved only if it still exists. If the
request has not modified it, it is saved only if no other request has saved it since.
"""

from __future__ import annotations

import functools
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from .retries import Kind, tried_as

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from .._entries import Entries

# In the WSGI environment of a request whose session could not be read.
_IS_UNREAD: Final = "distributed_consistent_cache.session_is_unread"
# In that environment too: the timestamp of each key that was found, and whether the session is unmodified.
_FOUND: Final = "distributed_consistent_cache.session_keys"
_IS_UNMODIFIED: Final = "distributed_consistent_cache.session_is_unmodified"

# The WSGI environment, while the interface opens or saves the session of its request.
_environ: Final[ContextVar[dict[str, Any] | None]] = ContextVar("dcc_session_environ", default=None)


def is_session_call() -> bool:
    """Return whether the caller is a session interface."""
    return _environ.get() is not None


def note_failed_read() -> None:
    """Record that a read has got no answer, if the caller is a session interface."""
    if (environ := _environ.get()) is not None:
        environ[_IS_UNREAD] = True


def note_found(key: str, timestamp: int) -> None:
    """Record a hit, if the caller is a session interface."""
    if (environ := _environ.get()) is not None:
        environ.setdefault(_FOUND, {})[key] = timestamp


def conditional_save(key: str) -> Callable[..., Awaitable[bool]] | None:
    """Return the operation that replaces `Entries.set`, if the caller saves a session that it has read."""
    environ = _environ.get()
    if environ is None or (read_at := environ.get(_FOUND, {}).pop(key, None)) is None:
        return None
    return functools.partial(_renew, read_at) if environ.get(_IS_UNMODIFIED) else _replace


@tried_as(Kind.REPLACE)
async def _replace(entries: Entries, key: str, value: Any, ttl: float) -> bool:
    return await entries.replace(key, value, ttl=ttl)


async def _renew(read_at: int, entries: Entries, key: str, value: Any, ttl: float) -> bool:
    return await entries.compare_and_put(key, value, read_at, ttl=ttl)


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
        session = args[1] if len(args) > 1 else kwargs.get("session")
        environ = request.environ if has_request_context() else {}
        environ[_IS_UNMODIFIED] = not getattr(session, "modified", True)
        return None if _IS_UNREAD in environ else _call_marked(environ, save_session, *args, **kwargs)

    attributes.update(_dcc_is_wrapped=True, open_session=open_marked, save_session=save_unless_unread)
