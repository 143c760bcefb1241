"""Begins a fresh request with each request of Django, without a middleware."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, Final

from django.core.handlers.base import BaseHandler
from django.core.signals import request_started

from ..._operations.fresh import begin_request
from .._requests import RequestHooks

if TYPE_CHECKING:
    from collections.abc import Callable

    from .._shared import Shared


def _install(begin: Callable[..., None]) -> None:
    request_started.connect(begin, weak=False)
    original = BaseHandler.get_response_async

    # Under ASGI, Django 5 runs the signal's receivers in a task of their own, whose context the view does not inherit.
    @functools.wraps(original)
    async def get_response_async(*args: Any, **kwargs: Any) -> Any:
        begin()
        return await original(*args, **kwargs)

    BaseHandler.get_response_async = get_response_async


def expect_next_request(shared: Shared) -> None:
    """Let the caller's next read begin a request. Celery sends no signal, but closes the caches after a task."""
    if shared.has_fresh_requests and shared.open_cache is not None:
        begin_request(shared.open_cache, at_first_read=True)


DJANGO_REQUESTS: Final = RequestHooks(_install)
