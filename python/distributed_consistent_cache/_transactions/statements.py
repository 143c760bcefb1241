"""Follows a transaction through its SQL. A statement counts as a write unless it is known to be none."""

from __future__ import annotations

import enum
import functools
import re
from typing import TYPE_CHECKING, Final

from .own_calls import note_query
from .sql_words import READ_ONLY_CALLS
from .state import note_lag

if TYPE_CHECKING:
    from .state import Lags, Transaction


class Kind(enum.Enum):
    """What a statement does to its transaction."""

    READ = enum.auto()
    WRITE = enum.auto()
    BEGIN = enum.auto()
    COMMIT = enum.auto()
    ROLLBACK = enum.auto()
    SAVEPOINT = enum.auto()
    ROLLBACK_TO = enum.auto()


# Comments, string literals and quoted names. Databases disagree on where a literal with a backslash ends, and MySQL
# runs a comment that starts with "/*!". Those are not matched, and what they leave behind counts as a write.
_QUOTED: Final = re.compile(
    r"""--[^\n]*+|/\*(?!!).*?\*/|'[^'\\]*+'|"[^"]*+"|`[^`]*+`|(?<=escape )'\\{1,2}'""", re.DOTALL
)
_FIRST_WORDS: Final = re.compile(r"[\s(]*+(\w*+)\s*+(\w*+)")
_KINDS: Final = {
    **dict.fromkeys(("select", "with", "values", "table", "show", "explain", "describe"), Kind.READ),
    **dict.fromkeys(("declare", "fetch", "move", "close", "set", "reset", "pragma", "release"), Kind.READ),
    **dict.fromkeys(("commit", "end"), Kind.COMMIT),
    **dict.fromkeys(("rollback", "abort"), Kind.ROLLBACK),
    "savepoint": Kind.SAVEPOINT,
}
_BEGIN: Final = re.compile(
    r"\s*(?:begin|start\s+transaction)"
    r"(?:\s*$|\s*;|\s+(?:transaction|work|deferred|immediate|exclusive|isolation|read|with)\b)"
)
# These find a write in a WITH clause or a second statement, and FOR UPDATE, whose caller wants the current rows.
_WRITE: Final = re.compile(r"\b(?:insert|update|delete|merge|into|truncate|create|execute|nextval)\b|;\s*[^\s;]|'|/\*!")
# A name before a parenthesis, with the word before it. "as" and "with" introduce a list of columns, not a call.
_CALL: Final = re.compile(r"(?:\b(as|with|recursive)\s++|(::)\s*+)?\b(\w++)\s*+\(")
# Longer statements are rarely repeated, and would take much memory.
_CACHED_LENGTH_MAX: Final = 10_000


def kind_of(sql: object) -> Kind:
    """Return what a statement does. One that is not text counts as a write."""
    if not isinstance(sql, str):
        return Kind.WRITE
    return _classify_cached(sql) if len(sql) <= _CACHED_LENGTH_MAX else _classify(sql)


def _classify(sql: str) -> Kind:
    # A quoted name stays a name, so that a call of it is seen.
    text = _QUOTED.sub(lambda match: " quoted " if match[0][0] in '"`' else " ", sql.lower())
    start = _FIRST_WORDS.match(text)
    first_word = start[1] if start else ""

    kind = Kind.BEGIN if _BEGIN.match(text) else _KINDS.get(first_word, Kind.WRITE)
    if kind is Kind.WRITE or _WRITE.search(text):
        return Kind.WRITE
    if kind is Kind.ROLLBACK and "to" in text.split():
        return Kind.ROLLBACK_TO

    names = (name for keyword, cast, name in _CALL.findall(text) if not (keyword or cast))
    is_known = all(name in READ_ONLY_CALLS or name.isdigit() for name in names)
    return kind if is_known or first_word == "pragma" else Kind.WRITE


_classify_cached: Final = functools.lru_cache(maxsize=1024)(_classify)


def note_statement(transaction: Transaction, sql: object, kind: Kind) -> None:
    """Record a statement that the current thread or task is about to run."""
    transaction.enter()
    if kind is Kind.READ:
        note_query()
        transaction.note_read()
    elif kind is Kind.WRITE:
        transaction.note_write()
    elif kind is Kind.COMMIT:
        transaction.prepare()
    elif kind is Kind.SAVEPOINT:
        transaction.set_savepoint(_savepoint_name(str(sql)))
    elif kind is Kind.ROLLBACK_TO:
        transaction.roll_back_to(_savepoint_name(str(sql)))


def note_autocommit(lags: Lags, kind: Kind) -> None:
    """Record a statement outside any transaction. On a replica, even that reads old data."""
    note_lag(lags)
    if kind is Kind.READ:
        note_query()


def note_failure(transaction: Transaction, vendor: str, error: BaseException) -> None:
    """Record that a statement has raised. Depending on the database, a commit then rolls back without an error."""
    classes = {base.__name__ for base in type(error).__mro__}
    # Django wraps the driver's error. PostgreSQL's drivers give no SQLSTATE for an argument that they cannot send.
    has_no_state = getattr(error.__cause__ or error, "sqlstate", "") is None and "OperationalError" not in classes
    was_not_sent = isinstance(error, Exception) and ("Error" not in classes or has_no_state)
    is_survived = "IntegrityError" in classes and vendor in ("oracle", "mssql")

    if not (vendor == "sqlite" or was_not_sent or is_survived):
        transaction.has_failed = True


def _savepoint_name(sql: str) -> str:
    return sql.lower().rstrip("; \n").split()[-1].strip('"`')
