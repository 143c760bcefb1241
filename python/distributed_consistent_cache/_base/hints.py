"""Errors for the arguments that users of other caches try first. Each names the right call."""

from __future__ import annotations

import difflib
import inspect
import sys
import warnings
from typing import TYPE_CHECKING, Any, Final, TypeVar

from .text import escape_text

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

_Function = TypeVar("_Function", bound="Callable[..., Any]")

_HINTS: Final = {
    **dict.fromkeys(
        ("timeout", "ex", "px", "expire", "expires", "expiry", "expiration_time", "seconds", "time"),
        "For an expiry time, pass ttl= in seconds",
    ),
    "nx": "To store only if the key has no value, call add()",
    "xx": "To store only if the key has a value, call replace()",
    "timestamp": "For a write with a timestamp, call put()",
    "maxsize": "The cache bounds its own size: see node_capacity and node_entries",
    **dict.fromkeys(("key_builder", "make_name", "key_prefix"), "To choose the key, pass key= or version= to memoize"),
    **dict.fromkeys(("args_to_ignore", "exclude"), "To leave arguments out of the key, pass ignore= to memoize"),
}


def suggestion(name: str, known: Iterable[str]) -> str:
    """Return a question that names the nearest known name, or "" if none is near."""
    nearest = difflib.get_close_matches(name.lower(), sorted(known), 1, cutoff=0.65)
    return f"Did you mean {nearest[0]!r}?" if nearest else ""


def warn_caller(message: str) -> None:
    """Issue a RuntimeWarning for the first frame outside this package."""
    package = __name__.partition(".")[0]
    frame = sys._getframe()
    level = 1
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).partition(".")[0] == package:
        frame = frame.f_back
        level += 1
    warnings.warn(escape_text(message), RuntimeWarning, stacklevel=level)


def unexpected_keyword(call: str, unknown: Mapping[str, object], known: Iterable[str]) -> TypeError:
    """Return the error for keyword arguments that `call` does not take."""
    name = next(iter(unknown))
    advice = _HINTS.get(name) or suggestion(name, known)
    hint = f". {advice}" if advice else ""
    return TypeError(f"{call}() got an unexpected keyword argument {name!r}; nothing was done{hint}")


def hides_unknown(function: _Function) -> _Function:
    """Remove a final `**unknown`, which only serves `unexpected_keyword`, from the signature that `help` shows."""
    signature = inspect.signature(function)
    parameters = list(signature.parameters.values())[:-1]
    function.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return function
