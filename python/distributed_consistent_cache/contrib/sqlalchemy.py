"""Transaction-safe caching for SQLAlchemy 2: `track_transactions(cache, engine)`."""

# A session's transaction begins before it has a connection, and has changes that no statement shows yet. So it is
# followed through session events, and its connections join it. Other connections are followed through engine events.
# The "commit" event comes before the commit, so the dialect's `do_commit` is wrapped.

from __future__ import annotations

import asyncio
import contextvars
import functools
import importlib.util
import threading
import weakref
from typing import TYPE_CHECKING, Any, Final

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session
from sqlalchemy.util import concurrency

from .._transactions.changes import replay
from .._transactions.state import Transaction, note_autocommit
from .._transactions.statements import note_statement
from .._transactions.tracked import replay_now, track
from ..aio import AsyncCache

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta

    from sqlalchemy.ext.asyncio import AsyncEngine
    from sqlalchemy.orm import SessionTransaction

    from .._core import Cache
    from .._transactions.changes import Step
    from .._transactions.state import Lags

__all__ = ["track_transactions"]

# By dialect, which an engine shares with the copies that `execution_options` makes.
_LAGS: Final[weakref.WeakKeyDictionary[Any, Lags]] = weakref.WeakKeyDictionary()
# All tracked caches, for a session whose engine is not known yet.
_ANY_ENGINE: Final[Lags] = weakref.WeakKeyDictionary()
# By session or connection.
_OPEN: Final[weakref.WeakKeyDictionary[Any, Transaction]] = weakref.WeakKeyDictionary()
# The connections that have joined a session's transaction, which ends it.
_JOINED: Final[weakref.WeakKeyDictionary[Connection, Transaction]] = weakref.WeakKeyDictionary()
# Keys in `Connection.info` and `Session.info`.
_COMMITTING: Final = "distributed_consistent_cache.committing"
_OUTCOME: Final = "distributed_consistent_cache.is_committed"
# An event loop holds only weak references to its tasks.
_REPLAYS: Final[set[asyncio.Task[None]]] = set()
_install_lock: Final = threading.Lock()


def track_transactions(
    cache: Cache[Any] | AsyncCache[Any], engine: Engine | AsyncEngine, *, lag: float | timedelta = 0
) -> None:
    """Make a cache follow the transactions of an engine. Call it at startup, once for each engine.

    Invalidations are repeated after the commit, and a result loses to every invalidation since its transaction began. A
    transaction that has written bypasses cached results and stores none.

    lag: the seconds, 0 to 600, by which this engine's reads may be behind, as on a read replica.

    Raises TypeError or ValueError for an invalid argument.
    """
    engine = getattr(engine, "sync_engine", engine)
    if not isinstance(engine, Engine):
        raise TypeError(f"engine must be an Engine or an AsyncEngine, not {type(engine).__name__}; nothing is tracked")
    with _install_lock:
        lags = _LAGS.get(engine.dialect, weakref.WeakKeyDictionary())
        track(cache, lags, lag)
        track(cache, _ANY_ENGINE, 0)
        _listen_to_sessions()
        if engine.dialect not in _LAGS:
            _LAGS[engine.dialect] = lags
            _wrap_commits(engine.dialect)
        if not event.contains(engine, "begin", _on_begin):
            _listen_to_engine(engine)


def _end(owner: Session | Connection, *, is_committed: bool) -> None:
    if (transaction := _OPEN.pop(owner, None)) is None:
        return
    steps = {cache: steps for cache, steps in transaction.end(is_committed=is_committed).items() if steps}
    if not steps or not _is_in_async_call():
        replay_now(steps)
        return
    # The task is outside every transaction, and finishes even if the caller is cancelled.
    task = asyncio.get_running_loop().create_task(_replay(steps), context=contextvars.Context())
    _REPLAYS.add(task)
    task.add_done_callback(_REPLAYS.discard)
    concurrency.await_only(asyncio.shield(task))


def _is_in_async_call() -> bool:
    return asyncio._get_running_loop() is not None and _has_greenlet() and concurrency.in_greenlet()


@functools.cache
def _has_greenlet() -> bool:
    return importlib.util.find_spec("greenlet") is not None


async def _replay(steps: dict[Cache[Any], list[Step]]) -> None:
    for cache, of_cache in steps.items():
        await replay(AsyncCache(cache)._driver(), of_cache)


def _has_only_read(owner: Session | Connection) -> bool:
    """Return whether a transaction has nothing to roll back. Closing it is its usual end, and keeps its puts."""
    return owner in _OPEN and not _OPEN[owner].is_dirty()


# ---- connections


def _listen_to_engine(engine: Engine) -> None:
    for name in ("begin", "begin_twophase"):
        event.listen(engine, name, _on_begin)
    for name in ("rollback", "rollback_twophase"):
        event.listen(engine, name, _on_rollback)
    event.listen(engine, "commit", _on_commit)
    event.listen(engine, "before_cursor_execute", _on_statement)
    event.listen(engine, "handle_error", _on_error)


def _is_autocommit(connection: Connection) -> bool:
    # No public method tells this without a query if the level was given to `create_engine`.
    return connection._is_autocommit_isolation()


def _on_begin(connection: Connection, *_: Any) -> None:
    _JOINED.pop(connection, None)
    if not _is_autocommit(connection):
        _OPEN[connection] = Transaction(_LAGS[connection.dialect], connection)
        _OPEN[connection].enter()


def _on_statement(connection: Connection, _cursor: Any, sql: str, *_: Any) -> None:
    transaction = _JOINED.get(connection) or _OPEN.get(connection)
    if transaction is None and connection.in_transaction() and not _is_autocommit(connection):
        # It began before the engine was tracked, so its earlier statements are unknown.
        _on_begin(connection)
        transaction = _OPEN[connection]
        transaction.has_written = True
    if transaction is None:
        note_autocommit(_LAGS[connection.dialect])
    else:
        note_statement(transaction, sql)


def _on_error(context: Any) -> None:
    connection = context.connection
    if connection is not None and (transaction := _JOINED.get(connection) or _OPEN.get(connection)):
        transaction.has_failed = True


def _on_rollback(connection: Connection, *_: Any) -> None:
    # The event comes first, but what a rollback leaves in the database is already visible to others.
    _end(connection, is_committed=_has_only_read(connection))


def _on_commit(connection: Connection) -> None:
    if connection in _OPEN and not connection.invalidated:
        connection.info[_COMMITTING] = connection


def _wrap_commits(dialect: Any) -> None:
    def wrap(commit: Callable[..., None], connection_of: Callable[[Any], Connection | None]) -> Callable[..., None]:
        @functools.wraps(commit)
        def wrapped(target: Any, *args: Any, **kwargs: Any) -> None:
            connection, is_committed = connection_of(target), False
            try:
                commit(target, *args, **kwargs)
                is_committed = True
            finally:
                if connection is not None:
                    _end(connection, is_committed=is_committed)

        return wrapped

    dialect.do_commit = wrap(dialect.do_commit, _committing)
    dialect.do_commit_twophase = wrap(dialect.do_commit_twophase, lambda connection: connection)


def _committing(pooled: Any) -> Connection | None:
    info = getattr(pooled, "info", None)
    connection: Connection | None = info.pop(_COMMITTING, None) if isinstance(info, dict) else None
    return connection


# ---- sessions


@functools.cache
def _listen_to_sessions() -> None:
    event.listen(Session, "after_transaction_create", _on_session_begin)
    event.listen(Session, "after_begin", _on_session_connect)
    event.listen(Session, "transient_to_pending", _on_session_add)
    event.listen(Session, "after_commit", functools.partial(_on_session_outcome, True))
    event.listen(Session, "after_rollback", functools.partial(_on_session_outcome, False))
    event.listen(Session, "after_transaction_end", _on_session_end)


def _begin_session(session: Session, lags: Lags) -> Transaction:
    transaction, reference = Transaction(lags, session), weakref.ref(session)

    def has_unflushed() -> bool:
        session = reference()
        return session is not None and (session.identity_map.check_modified() or bool(session.deleted))

    transaction.has_unflushed = has_unflushed
    transaction.enter()
    session.info.pop(_OUTCOME, None)
    _OPEN[session] = transaction
    return transaction


def _on_session_begin(session: Session, begun: SessionTransaction) -> None:
    if begun.parent is None:
        lags = _ANY_ENGINE if session.bind is None else _LAGS.get(session.bind.dialect)
        if lags is not None:
            _begin_session(session, lags)
    elif begun.nested and session in _OPEN:
        _OPEN[session].set_savepoint(str(id(begun)))


def _on_session_connect(session: Session, _: SessionTransaction, connection: Connection) -> None:
    lags = _LAGS.get(connection.dialect)
    # A connection that the session was given may have a transaction that outlives the session's.
    if lags is None or connection is session.bind:
        return
    transaction = _OPEN.get(session) or _begin_session(session, lags)
    transaction.join(lags)
    own = _OPEN.get(connection)
    if own is not None and not own.has_written and not own.changes:
        _OPEN.pop(connection).end(is_committed=True)
        _JOINED[connection] = transaction


def _on_session_add(session: Session, _: object) -> None:
    if (transaction := _OPEN.get(session)) is not None:
        transaction.has_written = True
        transaction.enter()


def _on_session_outcome(is_committed: bool, session: Session) -> None:
    if session not in _OPEN:
        return
    if (nested := session.get_nested_transaction()) is None:
        session.info[_OUTCOME] = is_committed
    elif not is_committed:
        _OPEN[session].roll_back_to(str(id(nested)))


def _on_session_end(session: Session, ended: SessionTransaction) -> None:
    if ended.parent is None and session in _OPEN:
        _end(session, is_committed=session.info.pop(_OUTCOME, _has_only_read(session)))
