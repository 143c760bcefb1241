"""MySQL and MariaDB, where a statement can commit or roll back a transaction that the framework keeps open.

  a failed statement            undoes only itself; a deadlock and a few other errors undo the whole transaction
  DDL, LOCK TABLES, BEGIN       commit the writes so far, as does every statement once the driver is in autocommit mode
  CALL, EXECUTE, failed DDL     may have committed them

Invariant: if it is unknown whether a write was committed, the keys of the deferred puts are deleted.
"""

from __future__ import annotations

import contextlib
import enum
import re
from typing import TYPE_CHECKING, Any, Final

from .statements import Kind

if TYPE_CHECKING:
    from .state import Transaction

VENDORS: Final = ("mysql", "mariadb")

_FLAGS: Final = re.IGNORECASE | re.DOTALL | re.VERBOSE
# The server runs a comment that starts with "/*!" or "/*M!".
_COMMENTS: Final = r"(?: [\s(] | (?:--|\#)[^\n]*+ | /\*(?!M?!).*?\*/ )*+"
_NEVER_COMMITS: Final = re.compile(
    _COMMENTS
    + r"""(?: select | insert | update | delete | replace | with | values | table | show | explain | describe | desc
        | do | use | savepoint | release | commit | rollback | xa | prepare | deallocate | checksum
        | load \s+ (?:data|xml) | drop \s+ prepare | (?:create (?:\s+ or \s+ replace)? | drop) \s+ temporary
        | set (?! \s+ (?:password|statement)\b | .* \bautocommit\b (?!\s*=\s*(?:0|off)\b) )
    )\b""",
    _FLAGS,
)
_COMMITTING_WORDS: Final = r"""(?: alter | create | drop | rename | truncate | grant | revoke | flush | optimize
    | repair | (?:lock|analyze|check) \s+ tables? | start \s+ transaction | begin (?!\s+not\b) )\b"""
_COMMITS: Final = re.compile(_COMMENTS + _COMMITTING_WORDS, _FLAGS)
_LATER_COMMIT: Final = re.compile(rf"; \s*+ (?: {_COMMITTING_WORDS} | (?:commit|call|execute|unlock)\b )", _FLAGS)
_SECOND_STATEMENT: Final = re.compile(r";\s*+[^\s;]")

_SYNTAX_ERROR: Final = 1064
# MariaDB also gives this for NOWAIT.
_LOCK_WAIT_TIMEOUT: Final = 1205
# A snapshot conflict, errors during a commit or a rollback, a full lock table, a deadlock, and forced rollbacks.
_ROLLBACK_ERRORS: Final = frozenset({1020, 1180, 1181, 1206, 1213, 1613, 1614, 3101, 4060})
# The client's own errors, such as a lost connection.
_CLIENT_ERRORS: Final = range(2000, 3000)


class Commits(enum.Enum):
    """Whether a statement causes an implicit commit."""

    NEVER = enum.auto()
    MAYBE = enum.auto()
    ALWAYS = enum.auto()


def commits(sql: object) -> Commits:
    """Return whether a statement that succeeds causes an implicit commit."""
    text = sql.decode("latin-1") if isinstance(sql, bytes) else sql
    if not isinstance(text, str):
        return Commits.MAYBE

    if _NEVER_COMMITS.match(text):
        return Commits.MAYBE if _LATER_COMMIT.search(text) else Commits.NEVER
    return Commits.ALWAYS if _COMMITS.match(text) and not _SECOND_STATEMENT.search(text) else Commits.MAYBE


def autocommit_of(driver: Any) -> bool | None:
    """Return the mode of a driver's connection, or None if the driver cannot tell it without a query."""
    get_autocommit = getattr(driver, "get_autocommit", None)
    return None if get_autocommit is None else bool(get_autocommit())


def before_statement(transaction: Transaction, sql: object) -> None:
    """Date the deferred puts if the statement may commit them."""
    if transaction.changes and commits(sql) is not Commits.NEVER:
        transaction.prepare()


def note_success(transaction: Transaction, sql: object, kind: Kind, driver: Any) -> bool:
    """Record that a statement has succeeded. Returns whether all writes so far are committed now."""
    effect = commits(sql)
    if effect is Commits.ALWAYS:
        transaction.has_explicit_begin = kind is Kind.BEGIN
        return True

    transaction.may_have_committed |= effect is Commits.MAYBE
    return not transaction.has_explicit_begin and bool(autocommit_of(driver))


def note_failure(transaction: Transaction, sql: object, kind: Kind, error: BaseException, connection: Any) -> None:
    """Record that a statement has raised. connection: the DB-API connection, or None if it is lost."""
    code = getattr(error, "errno", None) or next(iter(error.args), None)
    if isinstance(error, Exception) and not isinstance(code, int):
        # The driver has refused the arguments, and sent nothing.
        return

    # The implicit commit comes after parsing, and before the statement runs.
    transaction.may_have_committed |= code != _SYNTAX_ERROR and commits(sql) is not Commits.NEVER
    transaction.may_have_rolled_back |= (
        not isinstance(error, Exception)
        or kind is Kind.ROLLBACK_TO
        or code in _ROLLBACK_ERRORS
        or code in _CLIENT_ERRORS
        or (code == _LOCK_WAIT_TIMEOUT and _may_roll_back_on_timeout(connection))
    )


def _may_roll_back_on_timeout(connection: Any) -> bool:
    # The caller must get the statement's own error, whatever happens here.
    with contextlib.suppress(Exception), contextlib.closing(connection.cursor()) as cursor:
        cursor.execute("SELECT @@innodb_rollback_on_timeout")
        return bool(cursor.fetchall()[0][0])
    return True
