"""Marks: the parts of a key that keep results apart, but must not narrow an invalidation.

A mark stands for a tenant, a row's fields, further attributes, or a release. The name of a single object counts as one.
A result is stored under its marked key, and depends on the *common key*, which has no marks.
"""

from __future__ import annotations

import hashlib
import re
from typing import Any, Final, NamedTuple

# How a mark starts. src/py/miss/code.rs writes marks too.
MARK: Final = "\\&"
# The second form is that of `identity_of`.
_MARKS: Final = re.compile(r"\\&[0-9a-f]{24};|(?<![^(\[ =*;])[\w.<>]+#[0-9a-f]{32}(?![^,)\].])")


class Marked(NamedTuple):
    """What a reducer returns for an object whose `details` are not part of its common key."""

    identity: object
    details: dict[str, Any]


def mark(detail: str) -> str:
    """Return the mark for a text."""
    return f"{MARK}{hashlib.blake2b(detail.encode(errors='surrogatepass'), digest_size=12).hexdigest()};"


def without_last(key: str) -> str:
    """Return a key without the mark at its end, if it has one there."""
    before, _, last = key.rpartition(MARK)
    return before if _MARKS.fullmatch(MARK + last) and before else key


def unmarked(text: str) -> str:
    """Return a text without its marks."""
    return _MARKS.sub("", text) if MARK in text or "#" in text else text
