"""Delivers pending invalidations in processes that end without running `atexit` functions.

Children of `multiprocessing` and of Celery's pool leave through `os._exit`. The native module handles any other exit.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading

from ._core import _deliver_pending
from ._threads import log_raised


def _before_threads_are_joined() -> None:
    try:
        _deliver_pending()
    except Exception:  # noqa: BLE001 - Python would skip its other hooks, and not wait for threads
        log_raised("pending invalidations were not delivered at exit, so old values may be served; repeat those writes")


def _on_celery_shutdown(**_: object) -> None:
    _deliver_pending()


def _watch_celery() -> None:
    # Celery imports its signals before it forks, so other programs import nothing here.
    if signals := sys.modules.get("celery.signals"):
        signals.worker_process_shutdown.connect(_on_celery_shutdown)


# The hook that `concurrent.futures` uses. It raises if the interpreter is already ending.
with contextlib.suppress(AttributeError, RuntimeError):
    threading._register_atexit(_before_threads_are_joined)  # type: ignore[attr-defined]
_watch_celery()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_watch_celery)
