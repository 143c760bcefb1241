"""Follows the requests of Django, without a middleware. Each begins a fresh request, and its method is recorded."""

from __future__ import annotations

import contextlib
import functools
import traceback
from typing import TYPE_CHECKING, Any, Final

from django.core.handlers.base import BaseHandler
from django.core.signals import request_finished, request_started
from django.http import HttpRequest

from ..._backends.requests import RequestHooks
from ..._backends.web_request import DJANGO_REQUEST, DjangoRequest
from ..._operations.fresh import begin_request, end_request

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from ..._backends.shared import Shared


def _install(begin: Callable[[], None]) -> None:
    def on_started(environ: Mapping[str, Any] | None = None, **_: Any) -> None:
        end_request()
        begin()
        if environ is not None:
            DJANGO_REQUEST.set(DjangoRequest(environ.get("REQUEST_METHOD", "GET")))

    def on_finished(**_: Any) -> None:
        DJANGO_REQUEST.set(None)

    request_started.connect(on_started, weak=False)
    request_finished.connect(on_finished, weak=False)
    original = BaseHandler.get_response_async

    # Under ASGI, Django 5 runs the signal's receivers in a task of their own, whose context the view does not inherit.
    @functools.wraps(original)
    async def get_response_async(handler: BaseHandler, request: HttpRequest) -> Any:
        begin()
        token = DJANGO_REQUEST.set(DjangoRequest(request.method or "GET"))
        try:
            return await original(handler, request)
        finally:
            # The garbage collector closes an abandoned task in another context, where `reset` raises ValueError.
            with contextlib.suppress(ValueError):
                DJANGO_REQUEST.reset(token)

    BaseHandler.get_response_async = get_response_async
    _join_running_request()


def _join_running_request() -> None:
    """Record the request in which the first backend is created. Django has sent its signal already."""
    for frame, _ in traceback.walk_stack(None):
        request = frame.f_locals.get("request") if "request" in frame.f_code.co_varnames else None
        if issubclass(type(request), HttpRequest):
            DJANGO_REQUEST.set(DjangoRequest(getattr(request, "method", None) or "GET"))
            return


def begin_session_read() -> None:
    """Let a session's read see every earlier write, by beginning a fresh request.

    The first session read of a request that Django handles needs none, because that request has just begun one.
    """
    request = DJANGO_REQUEST.get()
    if request is None or request.has_loaded_session:
        DJANGO_REQUESTS.begin()
    else:
        request.has_loaded_session = True


def expect_next_request(shared: Shared) -> None:
    """Let the caller's next read begin a request. Celery sends no signal, but closes the caches after a task."""
    end_request()
    if shared.has_fresh_requests and shared.open_cache is not None:
        begin_request(shared.open_cache, at_first_read=True)


DJANGO_REQUESTS: Final = RequestHooks(_install)
