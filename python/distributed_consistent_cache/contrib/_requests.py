"""Makes each request of a web framework a fresh request for the caches of its backends.

A request is not ended, but replaced by the next one in its context. So it also covers a streamed response. A cache that
is opened during a request needs no hook, because all its entries are read after that request began.
"""

from __future__ import annotations

import functools
import threading
from typing import TYPE_CHECKING, Any, Final

from .._operations.fresh import begin_request

if TYPE_CHECKING:
    from collections.abc import Callable

    from ._shared import Shared


class RequestHooks:
    """The caches of one framework. install: makes the framework call its argument at the start of each request."""

    def __init__(self, install: Callable[[Callable[..., None]], None]) -> None:
        self._install = install
        self._caches: tuple[Shared, ...] = ()
        self._lock = threading.Lock()

    def add(self, shared: Shared) -> None:
        """Give a backend's cache fresh requests, unless its options turn them off."""
        if not shared.has_fresh_requests or shared in self._caches:
            return

        with self._lock:
            if not self._caches:
                self._install(self._begin)
            if shared not in self._caches:
                self._caches += (shared,)

    def _begin(self, **_signal_arguments: Any) -> None:
        for shared in self._caches:
            if shared.open_cache is not None:
                begin_request(shared.open_cache)


def _install_in_flask(begin: Callable[..., None]) -> None:
    """Hook into every Flask app.

    No signal will do: `request_started` comes after the session is read, and before Flask 2.3 signals are optional.
    """
    try:
        from flask import Flask
    except ImportError:
        return

    original = Flask.request_context

    @functools.wraps(original)
    def request_context(*args: Any, **kwargs: Any) -> Any:
        begin()
        return original(*args, **kwargs)

    Flask.request_context = request_context  # type: ignore[method-assign]


FLASK_REQUESTS: Final = RequestHooks(_install_in_flask)
