"""What the source file of a function says about it. Used by `names.py`. The file is compiled, but never run."""

from __future__ import annotations

import functools
import re
import tokenize
import warnings
from types import CodeType
from typing import TYPE_CHECKING, Final

from .large_stack import with_large_stack

if TYPE_CHECKING:
    from collections.abc import Iterator

_MAIN_GUARD: Final = re.compile(r"^[ \t]*if\b.*__main__", re.MULTILINE)


def read_source(filename: str) -> str:
    """Return the text of a source file, or "" if the program was installed without it."""
    try:
        with tokenize.open(filename) as file:
            return file.read()
    except (OSError, SyntaxError, ValueError):
        return ""


@functools.lru_cache(maxsize=1024)
def has_main_guard(filename: str) -> bool:
    """Return whether a file has `if __name__ == "__main__"`, and so is meant to be both run and imported."""
    return _MAIN_GUARD.search(read_source(filename)) is not None


def definitions(filename: str, qualname: str) -> list[CodeType]:
    """Return the code of each definition of a qualified name in a file."""
    codes = with_large_stack(lambda: _compile(filename, read_source(filename)))
    return [code for code in codes if code.co_qualname == qualname]


@functools.lru_cache(maxsize=8)
def _compile(filename: str, source: str) -> frozenset[CodeType]:
    with warnings.catch_warnings():
        # The import of the file has given the compiler's warnings already.
        warnings.simplefilter("ignore", SyntaxWarning)
        warnings.filterwarnings("ignore", "invalid .*escape sequence", DeprecationWarning)
        try:
            return frozenset(nested_code(compile(source, filename, "exec", dont_inherit=True)))
        except (SyntaxError, ValueError):
            return frozenset()


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, and those of all functions and classes inside it."""
    yield code
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from nested_code(constant)
