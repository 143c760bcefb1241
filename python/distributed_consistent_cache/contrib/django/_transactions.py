"""Reports the transactions of Django's database connections to the caches that track them.

Statements are seen through an execute wrapper. Django has no hook for a begin or a rollback, and `on_commit` callbacks
are skipped when an earlier one raises. So four public methods of the connection class are wrapped.
"""

from __future__ import annotations

import functools
import threading
import weakref
from typing import TYPE_CHECKING, Any, Final

from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from ..._transactions.state import Transaction, note_autocommit
from ..._transactions.statements import note_statement
from ..._transactions.tracked import replay_now, track

if TYPE_CHECKING:
    from collections.abc import Callable

    from ..._transactions.state import Lags

_LAGS: Final[Lags] = weakref.WeakKeyDictionary()
_OPEN: Final[weakref.WeakKeyDictionary[Any, Transaction]] = weakref.WeakKeyDictionary()
_install_lock: Final = threading.Lock()


def track_cache(cache: Any, lag: Any) -> None:
    """Make a `Cache` or an `AsyncCache` follow the transactions of all databases."""
    track(cache, _LAGS, lag)
    watch_connections()


def watch_connections() -> None:
    """Start to follow transactions, including those that this thread has open."""
    with _install_lock:
        _install()
    for connection in connections.all(initialized_only=True):
        _watch(connection)
        if connection.in_atomic_block and connection not in _OPEN:
            # Its earlier statements are unknown.
            _begin(connection).has_written = True


@functools.cache
def _install() -> None:
    connection_created.connect(_watch)
    wrappers = {"set_autocommit": _set_autocommit, "commit": _commit, "rollback": _discard, "close": _discard}
    for name, wrapper in wrappers.items():
        setattr(BaseDatabaseWrapper, name, _around(getattr(BaseDatabaseWrapper, name), wrapper))


def _around(method: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def wrapped(connection: Any, *args: Any, **kwargs: Any) -> Any:
        return wrapper(connection, lambda: method(connection, *args, **kwargs))

    return wrapped


def _watch(connection: Any, **_: Any) -> None:
    if _execute not in connection.execute_wrappers:
        # At the front, because `execute_wrapper` blocks pop the last one.
        connection.execute_wrappers.insert(0, _execute)


def _begin(connection: Any) -> Transaction:
    transaction = _OPEN[connection] = Transaction(_LAGS, connection)
    transaction.enter()
    return transaction


def _end(connection: Any, *, is_committed: bool) -> None:
    if (transaction := _OPEN.pop(connection, None)) is not None:
        replay_now(transaction.end(is_committed=is_committed))


def _set_autocommit(connection: Any, call: Callable[[], None]) -> None:
    was_on = connection.autocommit
    call()
    if was_on and not connection.autocommit:
        _watch(connection)
        _begin(connection)
    elif connection.autocommit and (transaction := _OPEN.get(connection)) is not None:
        _end(connection, is_committed=not transaction.has_written)


def _commit(connection: Any, call: Callable[[], None]) -> None:
    is_committed = False
    try:
        call()
        is_committed = True
    finally:
        # Django refuses a commit inside an atomic block, and the transaction continues.
        if not connection.in_atomic_block:
            _end(connection, is_committed=is_committed)


def _discard(connection: Any, call: Callable[[], None]) -> None:
    try:
        call()
    finally:
        if connection.closed_in_transaction or not connection.in_atomic_block:
            _end(connection, is_committed=False)


def _execute(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    connection = context["connection"]
    if connection.autocommit:
        note_autocommit(_LAGS)
        return execute(sql, params, many, context)
    # With manual transaction management, the first statement after a commit begins the next transaction.
    transaction = _OPEN.get(connection) or _begin(connection)
    note_statement(transaction, sql)
    try:
        return execute(sql, params, many, context)
    except BaseException:
        transaction.has_failed = True
        raise
