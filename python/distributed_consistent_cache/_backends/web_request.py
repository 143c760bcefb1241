"""What the backends know about their caller's web request. Its method decides what a failed write does."""

from __future__ import annotations

import sys
from contextvars import ContextVar
from typing import Final

# RFC 9110, section 9.2.1.
_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE"})


class DjangoRequest:
    """A request that Django's handler is serving."""

    __slots__ = ("has_loaded_session", "method")

    def __init__(self, method: str) -> None:
        self.method = method
        self.has_loaded_session = False


# `django/_requests.py` sets it.
DJANGO_REQUEST: Final[ContextVar[DjangoRequest | None]] = ContextVar("dcc_django_request", default=None)


def changes_data() -> bool:
    """Return whether the caller serves a request of Django or Flask that may change data, such as a POST."""
    if (request := DJANGO_REQUEST.get()) is not None:
        return request.method.upper() not in _SAFE_METHODS

    # Another thread may still be importing Flask, so the module may not have `has_request_context` yet.
    flask = sys.modules.get("flask")
    has_request = getattr(flask, "has_request_context", None)
    return flask is not None and has_request is not None and has_request() and flask.request.method not in _SAFE_METHODS
