"""Lets IPython's autoreload update a memoized function that was imported by name. Used by `_memoize/wrappers.py`.

IPython patches an old function in place: it assigns the `__code__` and the `__dict__` of the new one. The native part
of a memoized function is immutable, so it forwards its calls to the new function from then on.

Invariant: an edit does not change the function's name in its keys, so it still shares results and invalidations with
other processes. As after a restart, its new fingerprint makes the old results miss.
"""

from __future__ import annotations

import sys
from types import FunctionType
from typing import Any


def is_loaded() -> bool:
    """Return whether autoreload may be in use. It updates only instances of FunctionType."""
    return "IPython.extensions.autoreload" in sys.modules


def replace(old: Any, attributes: dict[str, Any]) -> None:
    """Make a memoized function act as the function that has this `__dict__`."""
    new = attributes["_owner"]() if "_owner" in attributes else None
    if new is old:
        return

    if new is None:
        # The decorator was removed, or IPython is about to apply it.
        if not old.__code__.co_freevars:
            plain = FunctionType(old.__code__, old.__globals__, None, old.__defaults__)
            plain.__kwdefaults__ = old.__kwdefaults__
            _forward(old, plain)
        return

    # IPython may compile a function at another line, and a method in a class of its own.
    name = old._key_builder.own_name
    if new._key_builder.own_name != name and new.__name__ == old.__name__:
        new._function.__qualname__ = old.__qualname__
        renamed = new._rename(name)
        _forward(new, renamed)
        new = renamed
    _forward(old, new)


def _forward(old: Any, new: Any) -> None:
    vars(old).update(vars(new), _replacement=new)
    old._use_replacement()
