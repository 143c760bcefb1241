"""Reports the transactions of Django's database connections to the caches that track or follow them.

Statements are seen through an execute wrapper. Django has no hook for a begin or a rollback, and `on_commit` callbacks
are skipped when an earlier one raises. So four public methods of the connection class are wrapped, and the methods of a
cursor that run SQL without `execute`.

Until a cache is tracked, a connection has the execute wrapper only in a transaction, so other queries pay nothing.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import weakref
from collections import ChainMap
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django.conf import settings
from django.core.signals import request_started
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from django.db.backends.utils import CursorWrapper

from ..._backends import ending
from ..._backends.tracked import follow, track
from ..._base.foreign import has_private
from ..._transactions import mysql, own_calls
from ..._transactions.state import Outcome, Transaction
from ..._transactions.statements import Kind, kind_of, note_autocommit, note_failure, note_statement

if TYPE_CHECKING:
    from collections.abc import Callable

    from ..._transactions.state import Lags

_LAGS: Final[Lags] = weakref.WeakKeyDictionary()
_FOLLOWING: Final[Lags] = weakref.WeakKeyDictionary()
_OPEN_TRANSACTIONS: Final[weakref.WeakKeyDictionary[Any, Transaction]] = weakref.WeakKeyDictionary()
# Attributes of the driver's cursor through which a write can bypass the execute wrapper.
_RAW_ATTRIBUTES: Final = frozenset(("copy", "copy_expert", "copy_from", "executescript", "stream"))
_install_lock: Final = threading.Lock()
# Set once a cache is tracked. That needs the statements outside transactions too.
_is_tracking: Final = threading.Event()
# The threads that may have begun a transaction before the patches. None until those are made.
_earlier_threads: set[int | None] | None = None


class _CachesOfConnection(ChainMap[Any, int]):
    """The caches for which a connection is in a transaction. A followed cache ignores that of a `TestCase`."""

    def __init__(self, connection: Any) -> None:
        # Django adds an atomic block to this list only after it has begun the transaction.
        self._blocks = connection.atomic_blocks

    @property
    def maps(self) -> list[Any]:  # type: ignore[override]
        return [_LAGS] if self._blocks and _is_of_test_case(self._blocks[0]) else [_LAGS, _FOLLOWING]


def track_cache(cache: Any, lag: Any) -> None:
    """Make a `Cache` or an `AsyncCache` track the transactions of all databases."""
    track(cache, _LAGS, lag)
    watch_connections(tracks=True)


def follow_cache(cache: Any) -> None:
    """Make a backend's `Cache` follow the transactions of all databases. The backend calls `watch_connections`."""
    follow(cache, _FOLLOWING)


def watch_connections(*, tracks: bool) -> None:
    """Start to report transactions, including those that this thread has open."""
    global _earlier_threads  # noqa: PLW0603 - set once
    # Django makes a backend for each thread and each ASGI request, so the usual case is short.
    if not tracks and _earlier_threads is not None and threading.get_ident() not in _earlier_threads:
        return

    with _install_lock:
        if _earlier_threads is None:
            _install()
            _earlier_threads = {thread.ident for thread in threading.enumerate()}
        _earlier_threads.discard(threading.get_ident())
        if tracks and not _is_tracking.is_set():
            connection_created.connect(_watch)
            request_started.connect(own_calls.reset)
            _is_tracking.set()

    for connection in connections.all(initialized_only=True) if settings.configured else ():
        is_in_transaction = connection.connection is not None and not connection.autocommit
        is_unseen = is_in_transaction and _execute not in connection.execute_wrappers
        if tracks or is_unseen:
            _watch(connection)
        if is_unseen and connection not in _OPEN_TRANSACTIONS:
            transaction = _begin(connection)
            transaction.has_written = _may_have_written(connection)
            transaction.has_unknown_snapshot = True


def _may_have_written(connection: Any) -> bool:
    """Ask the driver about a transaction whose statements were not seen, as in the first request of a process."""
    with contextlib.suppress(connection.Database.Error):
        if connection.vendor == "sqlite":
            return bool(connection.connection.total_changes)
        if connection.vendor == "postgresql" and connection.pg_version >= 130_000:
            with connection.connection.cursor() as cursor:
                cursor.execute("SELECT pg_current_xact_id_if_assigned()")
                return cursor.fetchone()[0] is not None
    return True


def _install() -> None:
    wrappers = {"set_autocommit": _set_autocommit, "commit": _commit, "rollback": _discard, "close": _discard}
    for name, wrapper in wrappers.items():
        setattr(BaseDatabaseWrapper, name, _wrap_method(getattr(BaseDatabaseWrapper, name), wrapper))

    CursorWrapper.callproc = _wrap_method(CursorWrapper.callproc, _run_as_write)
    for name in _RAW_ATTRIBUTES:
        setattr(CursorWrapper, name, _RawAttribute(name))


class _RawAttribute(NamedTuple):
    """Counts the use of an attribute of the driver's cursor as a write."""

    name: str

    def __get__(self, cursor: Any, _owner: type) -> Any:
        return self if cursor is None else _run_as_write(cursor, lambda: cursor.__getattr__(self.name))


def _wrap_method(method: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def wrapped(instance: Any, *args: Any, **kwargs: Any) -> Any:
        return wrapper(instance, lambda: method(instance, *args, **kwargs))

    return wrapped


def _watch(connection: Any, **_: Any) -> None:
    if _execute not in connection.execute_wrappers:
        # At the front, because `execute_wrapper` blocks pop the last one.
        connection.execute_wrappers.insert(0, _execute)
    if connection.vendor == "postgresql":
        _watch_debug_cursors(connection.make_debug_cursor(None).__class__)


@functools.cache
def _watch_debug_cursors(cursor_class: type) -> None:
    """With DEBUG, PostgreSQL's cursor has COPY methods of its own."""
    for name in _RAW_ATTRIBUTES & vars(cursor_class).keys():
        setattr(cursor_class, name, _wrap_method(getattr(cursor_class, name), _run_as_write))


def _begin(connection: Any) -> Transaction:
    transaction = _OPEN_TRANSACTIONS[connection] = Transaction(_CachesOfConnection(connection), connection)
    transaction.enter()
    return transaction


def _end(connection: Any, outcome: Outcome) -> None:
    if (transaction := _OPEN_TRANSACTIONS.pop(connection, None)) is not None:
        ending.run_now(ending.end(transaction, outcome))


def _set_autocommit(connection: Any, call: Callable[[], None]) -> None:
    # MySQL commits when autocommit is turned on.
    may_commit = connection.vendor in mysql.VENDORS and not connection.autocommit
    if may_commit and (transaction := _OPEN_TRANSACTIONS.get(connection)) is not None:
        transaction.prepare()

    call()
    if connection.autocommit:
        _end(connection, Outcome.COMMITTED if may_commit else Outcome.UNKNOWN)
        if not _is_tracking.is_set() and _execute in connection.execute_wrappers:
            connection.execute_wrappers.remove(_execute)
    elif connection not in _OPEN_TRANSACTIONS:
        _watch(connection)
        _begin(connection)


def _commit(connection: Any, call: Callable[[], None]) -> None:
    if (transaction := _OPEN_TRANSACTIONS.get(connection)) is not None:
        transaction.prepare()

    outcome = Outcome.UNKNOWN
    try:
        call()
        outcome = Outcome.COMMITTED
    finally:
        # Django refuses a commit inside an atomic block, and the transaction continues.
        if not connection.in_atomic_block:
            _end(connection, outcome)


def _discard(connection: Any, call: Callable[[], None]) -> None:
    try:
        call()
    finally:
        if connection.closed_in_transaction or not connection.in_atomic_block:
            _end(connection, Outcome.ROLLED_BACK)


def _is_only_in_test_case(connection: Any) -> bool:
    """Return whether all open atomic blocks are those of a `TestCase`.

    The site's own `atomic` is then only a savepoint, although in production it would begin a transaction.
    """
    return bool(connection.atomic_blocks) and all(map(_is_of_test_case, connection.atomic_blocks))


def _is_of_test_case(block: Any) -> bool:
    effect = "a TestCase counts as a transaction of the site"
    return has_private(block, "_from_testcase", effect) and block._from_testcase


def _run_as_write(cursor: Any, call: Callable[[], Any]) -> Any:
    return _execute(lambda *_: call(), None, None, False, {"connection": cursor.db})


def _is_autocommit(connection: Any) -> bool:
    # Django does not notice `SET autocommit = 0`.
    is_turned_off = connection.vendor in mysql.VENDORS and mysql.autocommit_of(connection.connection) is False
    return connection.autocommit and not is_turned_off


def _execute(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    connection = context["connection"]
    kind = kind_of(sql)
    transaction = _OPEN_TRANSACTIONS.get(connection)
    if transaction is None and _is_autocommit(connection) and kind is not Kind.BEGIN:
        note_autocommit(_LAGS, kind)
        return execute(sql, params, many, context)

    # With manual transaction management, the first statement after a commit begins the next transaction.
    transaction = transaction or _begin(connection)
    note_statement(transaction, sql, kind)
    if kind is Kind.SAVEPOINT and _is_only_in_test_case(connection):
        transaction.treat_savepoint_as_begin()
    is_mysql = connection.vendor in mysql.VENDORS
    if is_mysql:
        mysql.before_statement(transaction, sql)

    try:
        result = execute(sql, params, many, context)
    except BaseException as error:
        if is_mysql:
            mysql.note_failure(transaction, sql, kind, error, connection.connection)
        else:
            note_failure(transaction, connection.vendor, error)
        if kind is Kind.COMMIT or (kind is Kind.BEGIN and connection.autocommit):
            _end(connection, Outcome.UNKNOWN)
        raise

    if kind in (Kind.COMMIT, Kind.ROLLBACK):
        _end(connection, Outcome.COMMITTED if kind is Kind.COMMIT else Outcome.ROLLED_BACK)
    elif is_mysql and mysql.note_success(transaction, sql, kind, connection.connection):
        if _is_autocommit(connection) and kind is not Kind.BEGIN:
            _end(connection, Outcome.COMMITTED)
        else:
            ending.run_now(ending.commit_so_far(transaction))
    return result
