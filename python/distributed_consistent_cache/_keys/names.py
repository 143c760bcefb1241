"""The names of functions, classes and single objects in keys.

A function of a module has its import path. Scripts, notebooks and `exec` have none that is unique, so a function
defined there also gets a digest of its origin and code.
"""

from __future__ import annotations

import inspect
import os
import sys
import uuid
import weakref
from contextlib import suppress
from pathlib import Path
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any, Final

from .text import UnkeyableError, digest

if TYPE_CHECKING:
    from collections.abc import Iterator

_MAIN: Final = frozenset({"__main__", "__mp_main__"})
_CONSTANTS: Final = frozenset({str, bytes, float, complex, bool, type(None), type(...), slice})


def module_name(module: str) -> str:
    """Return the importable name of a module. Resolves `__main__`, also in a spawned process."""
    if module not in _MAIN:
        return module
    main = sys.modules.get(module)
    spec, path = getattr(main, "__spec__", None), getattr(main, "__file__", None)
    return spec.name if spec is not None else Path(path).stem if path else "__main__"


def class_name(kind: type) -> str:
    """Return the module and qualified name of a class."""
    return f"{module_name(kind.__module__)}.{kind.__qualname__}"


def name_of(function: Any) -> str:
    """Return a function's module and qualified name. A nested function also gets its source position."""
    name = f"{module_name(getattr(function, '__module__', 'builtins'))}.{function.__qualname__}"
    inner = inspect.unwrap(function)
    code = getattr(inner, "__code__", None)
    if code is None:
        return name
    if "<" in function.__qualname__:
        name += f":{code.co_firstlineno}"
    if "<lambda>" in function.__qualname__:
        # One line may hold several lambdas.
        name += f".{next((column for _, _, column, _ in code.co_positions() if column), 0)}"
    origin = _origin(inner)
    return name if origin is None else f"{name}~{digest(repr((origin, _constant(code))), 8)}"


def _origin(function: Any) -> object:
    """Return what identifies the program that defined a function, or None if the name of its module does."""
    namespace, source = getattr(function, "__globals__", {}), function.__code__.co_filename
    if "get_ipython" in namespace and namespace.get("__name__") in _MAIN:
        path = namespace.get("__vsc_ipynb_file__") or namespace.get("__session__") or os.getenv("JPY_SESSION_NAME")
        return str(path or namespace.get("__file__") or Path.cwd()), _globals_read(function)
    if namespace.get("__name__") in _MAIN:
        if path := namespace.get("__file__"):
            is_module = getattr(namespace.get("__spec__"), "name", "__main__") not in _MAIN
            return None if is_module else str(path) if str(path).startswith("<") else os.path.realpath(path)
        # Workers that run one `python -c` program share results, as those of a script do.
        is_program = namespace is getattr(sys.modules.get("__main__"), "__dict__", None) and not hasattr(sys, "ps1")
        return "" if is_program else _globals_read(function)
    is_generated = source.startswith("<") and not source.startswith("<frozen ")
    return _globals_read(function) if is_generated else None


def _globals_read(function: Any) -> list[tuple[str, object]]:
    """Return the constants and helper functions of its own namespace that a function uses, directly or not."""
    namespace = function.__globals__
    found: dict[str, object] = {}
    # The function's own name still refers to its previous definition.
    seen, pending = {function.__name__}, [function.__code__]
    while pending:
        for name in set(_names(pending.pop())) - seen:
            seen.add(name)
            value = namespace.get(name)
            if inspect.getattr_static(value, "__wrapped__", None) is not None:
                value = inspect.unwrap(value)
            if type(value) is FunctionType and value.__globals__ is namespace:
                found[name] = _constant(value.__code__), _constant(value.__defaults__)
                pending.append(value.__code__)
            elif value is not None:
                found[name] = _constant(value)
    return sorted(found.items())


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from _names(constant)


def _constant(value: Any) -> str:
    """Return a text for code or a constant that is the same in every process. Other objects give only their class."""
    kind = type(value)
    if kind is CodeType:
        names = (value.co_names, value.co_varnames, value.co_freevars)
        return digest(_constant((value.co_code, value.co_exceptiontable, value.co_consts, names)))
    if kind is tuple:
        return digest(repr(list(map(_constant, value))))
    if kind is frozenset:
        return digest(f"frozenset{sorted(map(_constant, value))}")
    if kind is int:
        return hex(value)
    is_constant = kind in _CONSTANTS or kind.__module__.partition(".")[0] in {"datetime", "decimal", "pathlib", "uuid"}
    return repr(value) if is_constant else kind.__qualname__


# The live functions that use each name without a line number, by id. They all come from one place in the source.
_functions_by_name: dict[str, weakref.WeakValueDictionary[int, Any]] = {}


def unique_name_of(function: Any) -> str:
    """Return `name_of(function)`, plus the line number if another live function has that name, as two `def _()` do."""
    name, code = name_of(function), getattr(inspect.unwrap(function), "__code__", None)
    if "~" in name:
        # The name has a digest of the code.
        return name
    users = _functions_by_name.setdefault(name, weakref.WeakValueDictionary())
    first = next((user for reference in users.valuerefs() if (user := reference()) is not None), function)
    other = getattr(inspect.unwrap(first), "__code__", None)
    if code is None or other is None or _place(code) == _place(other):
        with suppress(TypeError):
            users[id(function)] = function
        return name
    return f"{name}:{code.co_firstlineno}"


def _place(code: Any) -> tuple[str, int]:
    return code.co_filename, code.co_firstlineno


# Random names of objects that are keyed by identity, by `id()`, for as long as each object lives. The number is the
# `id()` of its class if the native key builder may use the name for `self`, and otherwise 0.
identities: dict[int, tuple[weakref.ref[Any], str, int]] = {}
if hasattr(os, "register_at_fork"):
    # A forked child has copies of the objects, whose state will diverge.
    os.register_at_fork(after_in_child=identities.clear)


def identity_of(instance: Any) -> str:
    """Return a name that only this object has, in this process. Raises UnkeyableError if it has no weak references."""
    number = id(instance)
    known = identities.get(number)
    if known is None or known[0]() is not instance:
        try:
            reference = weakref.ref(instance, lambda _: identities.pop(number, None))
        except TypeError:
            raise UnkeyableError(class_name(type(instance))) from None
        fresh = (reference, f"{type(instance).__qualname__}#{uuid.uuid4().hex}", 0)
        # Threads that make the first call together must agree on one name.
        known = identities.setdefault(number, fresh)
        if known[0]() is not instance:
            known = identities[number] = fresh
    return known[1]
