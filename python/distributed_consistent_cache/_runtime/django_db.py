"""What computations and threads need to know of Django. Django is never imported unless the program has done so.

This works without the Django backend and without `track_transactions`: any cache may be used in a Django site.
"""

from __future__ import annotations

import contextlib
import contextvars
import importlib
import sys
from typing import TYPE_CHECKING, Any, Final, TypeVar

from .._base.foreign import has_private

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

_Result = TypeVar("_Result")

_STANDARD_PACKAGES: Final = ("django.", "django_redis.", "distributed_consistent_cache.")


def _connections() -> Any:
    """Return `django.db.connections`, or None if the program does not use Django."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    return connections if connections is not None and sys.modules["django.conf"].settings.configured else None


def is_used() -> bool:
    """Return whether the program has configured Django."""
    return _connections() is not None


def is_in_transaction() -> bool:
    """Return whether this thread is in an `atomic` block, or has turned autocommit off."""
    opened = _connections().all(initialized_only=True) if is_used() else ()
    return any(
        database.connection is not None and (database.in_atomic_block or not database.autocommit) for database in opened
    )


def close_connections() -> None:
    """Close the connections that the program's code has opened in a thread of ours. A pool gets them back."""
    # There is no caller to raise an error to.
    with contextlib.suppress(Exception):
        if is_used():
            _connections().close_all()


def hidden_tenant() -> str | None:
    """Name what may keep a tenant in the caller's thread or connection, where no background call can get it."""
    if not is_used():
        return None
    if "django_multitenant" in sys.modules:
        return "django-multitenant"

    databases = sys.modules["django.conf"].settings.DATABASES.values()
    is_stock = all(entry.get("ENGINE", "django.").startswith("django.") for entry in databases)
    return None if is_stock else "a database engine that is not Django's own"


def may_have_tenants() -> bool:
    """Return whether the settings have a custom cache backend, or a custom part of the cache keys."""
    if not is_used():
        return False

    settings = sys.modules["django.conf"].settings
    for entry in settings.CACHES.values():
        is_lazy = not all(isinstance(entry.get(name), str | int | None) for name in ("KEY_PREFIX", "VERSION"))
        if is_lazy or entry.get("KEY_FUNCTION") or not entry.get("BACKEND", "").startswith(_STANDARD_PACKAGES):
            return True
    return False


def tenant() -> list[object]:
    """Return what tells the tenant of this thread from others: a key of each cache."""
    caches = importlib.import_module("django.core.cache").caches

    def sample_key(alias: str) -> object:
        try:
            return caches[alias].make_key("tenant")
        except Exception as error:  # noqa: BLE001 - a key function may raise anything without a tenant
            return type(error)

    # A new backend in the caller's own context would count as state of its request.
    return contextvars.copy_context().run(list, map(sample_key, caches))


def is_loop_of_one_call(loop: object) -> bool:
    """Return whether an event loop ends with its request, as for an async view of Django or Flask under WSGI."""
    async_to_sync = getattr(sys.modules.get("asgiref.sync"), "AsyncToSync", None)
    if async_to_sync is None:
        return False

    effect = "a background refresh of an async view under WSGI is cancelled when its request ends"
    return has_private(async_to_sync, "loop_thread_executors", effect) and loop in async_to_sync.loop_thread_executors


def request_thread() -> object:
    """Return what selects the thread of the caller's `sync_to_async` calls: its ASGI request, or None."""
    sync_to_async = getattr(sys.modules.get("asgiref.sync"), "SyncToAsync", None)
    return None if sync_to_async is None else sync_to_async.thread_sensitive_context.get(None)


def is_thread_of_task(loop: object, thread: object) -> bool:
    """Return whether this thread runs the `sync_to_async` calls of a task. thread: that task's `request_thread`."""
    threadlocal = getattr(getattr(sys.modules.get("asgiref.sync"), "SyncToAsync", None), "threadlocal", None)
    return getattr(threadlocal, "main_event_loop", None) is loop and request_thread() is thread


@contextlib.asynccontextmanager
async def own_database_thread() -> AsyncIterator[None]:
    """Give a background task a thread for its queries, as a request has, and close its connections afterwards."""
    if not is_used():
        yield
        return

    async with sys.modules["asgiref.sync"].ThreadSensitiveContext():
        try:
            yield
        finally:
            await in_database_thread(close_connections)


def is_refused_in_event_loop(error: BaseException) -> bool:
    """Return whether this is Django's error for a query in the thread of an event loop."""
    exceptions = sys.modules.get("django.core.exceptions")
    return exceptions is not None and isinstance(error, exceptions.SynchronousOnlyOperation)


async def in_database_thread(call: Callable[[], _Result]) -> _Result:
    """Make a call in the thread that runs the queries of the current task, and has its connections."""
    result: _Result = await sys.modules["asgiref.sync"].sync_to_async(call, thread_sensitive=True)()
    return result
