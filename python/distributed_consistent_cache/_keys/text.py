"""What all parts of a key share: digests, signatures, and the error for a value that cannot be part of a key."""

from __future__ import annotations

import builtins
import hashlib
import inspect
import sys
from typing import Any, Final

from .._base.text import escape_text
from .marks import mark, unmarked

# Longer argument lists are replaced by a digest.
CHARS_MAX: Final = 200
# The built-in `frozendict`, from Python 3.15.
FROZEN_DICTS: Final[tuple[type, ...]] = (vars(builtins)["frozendict"],) if sys.version_info >= (3, 15) else ()


class UnkeyableError(TypeError):
    """A value cannot be part of a key. The message describes the value; `KeyBuilder` adds the parameter and advice."""

    def __init__(self, description: str) -> None:
        super().__init__(escape_text(description))


def digest(data: str | bytes, size: int = 16) -> str:
    """Return a hash of `size` bytes, in hexadecimal."""
    encoded = data.encode(errors="surrogatepass") if isinstance(data, str) else data
    return hashlib.blake2b(encoded, digest_size=size).hexdigest()


def bounded(text: str) -> str:
    """Return a short text as it is, and a digest of a long one. Its marks stay outside that digest, as one."""
    if len(text) <= CHARS_MAX or len(common := unmarked(text)) <= CHARS_MAX:
        return text
    return f"#{digest(common)}{'' if len(common) == len(text) else mark(text)}"


def without_hash_tag(text: str) -> str:
    """Escape the braces of a key, because a Cluster would place it by the text between them alone.

    Different keys stay different: in a `repr`, a backslash is never followed by a parenthesis, unless it is doubled.
    """
    return text.replace("{", r"\(").replace("}", r"\)") if "{" in text else text


def signature_of(function: Any, *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a signature, even if its lazy annotations use names that are not defined yet."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(function, follow_wrapped=follow_wrapped)
