"""Follows a transaction through its SQL. A statement counts as a write unless it is known to be none."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from .state import Transaction

# The first word after comments and parentheses.
_FIRST_WORD: Final = re.compile(r"(?:[\s(]|--[^\n]*+|/\*.*?\*/)*+(\w*)", re.DOTALL)
_READS: Final = frozenset(
    ("select", "with", "values", "table", "show", "explain", "declare", "fetch", "close", "set", "pragma", "begin")
)
# These find a write in a WITH clause or a second statement, and FOR UPDATE, whose caller wants the current rows.
_WRITE_WORDS: Final = ("update", "delete", "into", "truncate")
_WRITE: Final = re.compile(rf"\b(?:{'|'.join(_WRITE_WORDS)})\b")


def note_statement(transaction: Transaction, sql: object) -> None:
    """Record a statement that the current thread or task is about to run."""
    transaction.enter()
    text = sql.lower() if isinstance(sql, str) else ""
    match = _FIRST_WORD.match(text)
    word = match[1] if match else ""
    if word == "savepoint":
        transaction.set_savepoint(_last_name(text))
    elif word == "rollback":
        transaction.roll_back_to(_last_name(text))
    elif word != "release" and not transaction.has_written:
        # Substring tests are much faster than the regular expression.
        may_write = any(word in text for word in _WRITE_WORDS) and _WRITE.search(text) is not None
        transaction.has_written = may_write or word not in _READS


def _last_name(text: str) -> str:
    return text.rstrip("; \n").split()[-1].strip('"`')
