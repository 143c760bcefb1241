"""Hashes the `repr` of large strings and bytes in pieces. As a whole, it would take several times their memory."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

# src/py/hit/memo/text.rs has this number too.
PIECE_MAX: Final = 2**16
STRINGS: Final = frozenset({str, bytes, bytearray})


def is_large(value: Any) -> bool:
    """Return whether a value is a string or bytes of more than one piece."""
    return type(value) in STRINGS and len(value) > PIECE_MAX


def repr_pieces(value: Any) -> Iterator[str]:
    """Yield the `repr` of a string or of bytes."""
    single, double = ("'", '"') if type(value) is str else (b"'", b'"')
    # With this character at its end, each piece gets the quotes of the whole.
    extra, quote = (single, '"') if single in value and double not in value else (double, "'")
    frame = repr(value[:0] + extra)
    start = frame.index(quote) + 1

    yield frame[:start]
    for offset in range(0, len(value), PIECE_MAX):
        yield repr(value[offset : offset + PIECE_MAX] + extra)[start : start - len(frame)]
    yield frame[frame.rindex(quote) :]


def digest_of_pieces(pieces: Iterable[str]) -> str:
    """Return `digest("".join(pieces))`."""
    state = hashlib.blake2b(digest_size=16)
    for piece in pieces:
        state.update(piece.encode(errors="surrogatepass"))
    return state.hexdigest()
