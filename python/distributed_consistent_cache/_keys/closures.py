"""Tells apart the functions that one factory or decorator makes, by the variables that they captured.

Immutable values become part of the key. `owners.py` tells the other objects apart.
"""

from __future__ import annotations

import functools
import inspect
import sys
import weakref
from contextlib import suppress
from types import FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, Final

from .names import name_of_helper
from .opaque import UNREADABLE_NAME, is_compiled_closure, is_opaque
from .text import bounded
from .values import text_of, text_of_immutable

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

# Stands for a variable that is assigned after the function is defined.
_UNASSIGNED: Final = object()


class Captured:
    """The variables that a function captured, including those of its decorators and of the functions it captured."""

    def __init__(self, function: Any, ignored: Collection[str]) -> None:
        """ignored: the names of variables to leave out."""
        self.names = {UNREADABLE_NAME}
        self.objects: list[tuple[str, Any]] = []
        # The immutable values, as text.
        self.values: list[str] = []
        # Whether `text` may be different at the first call.
        self.may_change = False

        parts: list[str] = []
        functions = [function]
        seen = {id(function): 0}
        innermost = inspect.unwrap(function)

        # Whether it may have captured variables that are not in `names`.
        self.has_unknown_names = is_compiled_closure(function) or is_compiled_closure(innermost)
        opaque_layers = {id(layer): layer for layer in _layers(function) if is_opaque(layer)}
        if UNREADABLE_NAME not in ignored:
            self.objects += [(UNREADABLE_NAME, layer) for layer in opaque_layers.values()]

        for current in functions:
            for name, value in variables(current, is_memoized=current is innermost):
                self.names.add(name)
                if name in ignored or name == "__class__":
                    continue
                if name == function.__name__ and (value is _UNASSIGNED or _wraps(value, innermost)):
                    # A recursive function captures itself.
                    continue

                if value is _UNASSIGNED:
                    self.may_change = True
                elif id(value) in seen:
                    parts.append(f"{name}=&{seen[id(value)]}")
                elif is_function(value):
                    seen[id(value)] = len(functions)
                    functions.append(value)
                    cls = type(value)
                    helper_name = name_of_helper(value, innermost) if cls is FunctionType else cls.__name__
                    parts.append(f"{name}={helper_name}")
                    if is_opaque(value) and id(value) not in opaque_layers:
                        self.objects.append((name, value))
                elif (text := text_if_immutable(value)) is not None:
                    self.may_change = True
                    self.values.append(text)
                    parts.append(f"{name}={text}")
                elif id(value) not in opaque_layers:
                    self.objects.append((name, value))

            if type(current) is FunctionType and hasattr(current, "__wrapped__"):
                parts.append(f"@{current.__code__.co_qualname}")

        self.text = f"[{bounded(', '.join(parts))}]" if parts else ""


def _layers(function: Any) -> list[Any]:
    """Return a function and all that it wraps, outermost first."""
    layers = [function]
    while hasattr(layers[-1], "__wrapped__"):
        layers.append(layers[-1].__wrapped__)
    return layers


def is_function(value: Any) -> bool:
    """Return whether a value is a function or a method, or wraps one."""
    # Neither `isinstance` nor `getattr`: both would load a lazy proxy.
    if type(value) in (FunctionType, MethodType, functools.partial):
        return True
    return callable(value) and type(inspect.getattr_static(value, "__wrapped__", None)) is FunctionType


def definition_inside(function: Any) -> Any:
    """Return the function that a module has under this one's name, if this one wraps it. Otherwise None."""
    defined: Any = sys.modules.get(getattr(function, "__module__", ""))
    for name in function.__qualname__.split("."):
        defined = inspect.getattr_static(defined, name, None)

    inner = inspect.unwrap(function, stop=lambda wrapper: wrapper is defined)
    return defined if inner is defined and inner is not function else None


def _wraps(value: Any, function: Any) -> bool:
    return is_function(value) and inspect.unwrap(value) is function


def variables(function: Any, *, is_memoized: bool) -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each variable that a function has captured."""
    cls = type(function)
    if cls is functools.partial:
        yield "func", function.func
        yield from ((f"args[{position}]", value) for position, value in enumerate(function.args))
        yield from sorted(function.keywords.items())
    elif issubclass(cls, MethodType) and not is_memoized:
        yield "__func__", function.__func__
        yield "__self__", function.__self__
    elif cls is FunctionType:
        code = function.__code__
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            try:
                yield name, cell.cell_contents
            except ValueError:
                yield name, _UNASSIGNED

        if "<" in code.co_qualname:
            # A default is another way to capture a value, as in `lambda tenant=tenant: ..`.
            names = reversed(code.co_varnames[: code.co_argcount])
            positional = zip(names, reversed(function.__defaults__ or ()), strict=False)
            for name, value in (*positional, *(function.__kwdefaults__ or {}).items()):
                if not (is_memoized and _has_text(value)):
                    yield name, value

    if hasattr(function, "__wrapped__"):
        yield "__wrapped__", function.__wrapped__


def _has_text(value: Any) -> bool:
    try:
        text_of(value)
    except TypeError:
        return False
    return True


def text_if_immutable(value: Any) -> str | None:
    """Return the key text of a value, or None if it has none or that could change."""
    if type(value) is ModuleType:
        return value.__name__
    # `__cache_key__` may raise anything while its object is still being initialized.
    with suppress(Exception):
        return text_of_immutable(value)
    return None


# By cache and name: what the first function of that name has captured.
_first_texts: weakref.WeakKeyDictionary[Any, dict[str, str]] = weakref.WeakKeyDictionary()


def distinct_name(cache: Any, name: str, function: Any, captured: Captured) -> str:
    """Return a name for a function that includes the immutable values that it captured."""
    if not type(function).__weakrefoffset__:
        return name
    if "<" in function.__qualname__:
        return name + captured.text

    # A function of a module keeps its name, unless it is memoized again with other decorators.
    first_text = _first_texts.setdefault(cache, {}).setdefault(name, captured.text)
    return name if first_text == captured.text else name + (captured.text or "[]")
