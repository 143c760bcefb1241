"""Errors for the arguments that users of other caches try first. Each names the right call."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any, Final, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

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


def unexpected_keyword(call: str, unknown: Mapping[str, object]) -> TypeError:
    """Return the error for keyword arguments that `call` does not take."""
    name = next(iter(unknown))
    hint = f". {_HINTS[name]}" if name in _HINTS else ""
    return TypeError(f"{call}() got an unexpected keyword argument {name!r}; nothing was done{hint}")


def hides_unknown(function: _Function) -> _Function:
    """Remove a final `**unknown`, which only serves `unexpected_keyword`, from the signature that `help` shows."""
    signature = inspect.signature(function)
    parameters = list(signature.parameters.values())[:-1]
    function.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return function
