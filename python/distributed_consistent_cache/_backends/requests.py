"""Makes each request of a web framework a *fresh request*: its reads see every earlier write, as in `Cache.fresh`.

A fresh request lasts until the next one in its context, so it also covers a streamed response. A cache that is opened
during a request needs no hook, because all its entries are read after that request began.
"""

from __future__ import annotations

import functools
import threading
from typing import TYPE_CHECKING, Any, Final

from .._operations.fresh import begin_request, end_request
from .flask_sessions import wrap_session_interface

if TYPE_CHECKING:
    from collections.abc import Callable

    from .shared import Shared


class RequestHooks:
    """The caches of one framework. install: makes the framework call its argument at the start of each request."""

    def __init__(self, install: Callable[[Callable[[], None]], None]) -> None:
        self._install = install
        self._caches: tuple[Shared, ...] = ()
        self._is_installed = False
        self._lock = threading.Lock()

    def add(self, shared: Shared) -> None:
        """Follow the requests for a backend's cache. They are fresh requests, unless its options turn that off."""
        if shared in self._caches:
            return

        with self._lock:
            if not self._is_installed:
                self._install(self.begin)
                self._is_installed = True
            if shared.has_fresh_requests and shared not in self._caches:
                self._caches += (shared,)

    def begin(self) -> None:
        """Begin a fresh request for each cache."""
        for shared in self._caches:
            if shared.open_cache is not None:
                begin_request(shared.open_cache)


def _install_in_flask(begin: Callable[[], None]) -> None:
    """Hook into every Flask app.

    No signal will do: `request_started` comes after the session is read, and before Flask 2.3 signals are optional.
    """
    try:
        from flask import Flask
        from flask.sessions import SecureCookieSessionInterface
    except ImportError:
        return

    original = Flask.request_context

    @functools.wraps(original)
    def request_context(app: Flask, /, *args: Any, **kwargs: Any) -> Any:
        end_request()
        begin()
        if type(app.session_interface) is not SecureCookieSessionInterface:
            wrap_session_interface(app.session_interface)
        return original(app, *args, **kwargs)

    Flask.request_context = request_context  # type: ignore[method-assign,assignment]


FLASK_REQUESTS: Final = RequestHooks(_install_in_flask)
