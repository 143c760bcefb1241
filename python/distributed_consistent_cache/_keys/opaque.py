"""Recognizes callables whose captured variables cannot be read. Used wherever a function becomes part of a key.

Cython hides the variables of a closure. Nuitka shows them, but not the code that tells two lambdas apart. An instance
of a decorator class may keep its settings anywhere.

Invariant: such a callable counts as a captured object of its own, so `owners.py` keeps its results apart.
"""

from __future__ import annotations

import functools
import gc
import inspect
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, Final

from .._core import _BoundMemo, _Memo

# In `ignore`, this name stands for all the variables that cannot be read.
UNREADABLE_NAME: Final = "__closure__"

_READABLE: Final = (FunctionType, BuiltinFunctionType, functools.partial)
# Callables without hidden state. Its name identifies a class. The others depend only on their function and on `self`.
_TRANSPARENT: Final = (type, MethodType, type(functools.cache(len)), _Memo, _BoundMemo)


def is_opaque(function: object) -> bool:
    """Return whether a callable may have state that `closures.variables` does not yield."""
    # The class of Nuitka's functions is a subclass of FunctionType, and also compares equal to it.
    cls = type(function)
    return all(cls is not readable for readable in _READABLE) and not issubclass(cls, _TRANSPARENT)


def is_compiled_closure(function: Any) -> bool:
    """Return whether an object is a lambda, nested function or wrapper from a compiler such as Cython or Nuitka."""
    if not _is_compiled(function):
        return False
    return "<" in function.__qualname__ or hasattr(function, "__wrapped__") or _has_captures(function)


def is_closure(function: Any) -> bool:
    """Return whether a function is a lambda or was defined in another. A factory may have renamed a compiled one."""
    return "<" in function.__qualname__ or is_compiled_closure(inspect.unwrap(function))


def _is_compiled(function: object) -> bool:
    return is_opaque(function) and hasattr(type(function), "__code__") and hasattr(type(function), "__closure__")


def _has_captures(function: Any) -> bool:
    # Nuitka names the variables. Cython only refers to the object that holds them.
    if set(function.__code__.co_freevars) - {"__class__"}:
        return True
    return any(type(part).__name__.startswith("__pyx_scope") for part in gc.get_referents(function))
