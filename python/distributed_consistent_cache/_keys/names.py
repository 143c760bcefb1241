"""The names of functions, classes and single objects in keys.

A function of a module has its import path. Scripts, notebooks and `exec` have none that is unique, so a function
defined there also gets a digest of its origin and code.
"""

from __future__ import annotations

import functools
import inspect
import os
import sys
import uuid
import weakref
from contextlib import suppress
from itertools import islice
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, Final

from .source import definitions, has_main_guard, nested_code
from .text import FROZEN_DICTS, UnkeyableError, digest

_MAIN: Final = frozenset({"__main__", "__mp_main__"})
_CONSTANTS: Final = frozenset({str, bytes, float, complex, bool, type(None), type(...), slice})


def module_name(module: str) -> str:
    """Return the importable name of a module. Resolves `__main__`, also in a spawned process."""
    if module not in _MAIN:
        return module

    main = sys.modules.get(module)
    spec = getattr(main, "__spec__", None)
    path = getattr(main, "__file__", None)
    if spec is not None:
        return str(spec.name)
    return Path(path).stem if path else "__main__"


def class_name(cls: type) -> str:
    """Return the module and qualified name of a class."""
    return f"{module_name(cls.__module__)}.{cls.__qualname__}"


def name_of(function: Any, *, has_version: bool = False) -> str:
    """Return a function's module and qualified name, and what else it takes to tell it from other functions."""
    module = module_name(getattr(function, "__module__", "builtins"))
    inner = inspect.unwrap(function)
    code = getattr(inner, "__code__", None)
    if code is None:
        return f"{module}.{function.__qualname__}"

    origin = _origin_suffix(_origin(inner), None if has_version and is_from_file(inner) else code)
    if is_from_file(inner):
        return f"{module}.{_name_in_file(function, code)}{origin}"

    # There is no file in which to look for other functions of this name.
    line, column = _position(code)
    location = f":{line}" if "<" in function.__qualname__ else ""
    location += f".{column}" if "<lambda>" in function.__qualname__ else ""
    return f"{module}.{function.__qualname__}{location}{origin}"


def name_of_helper(helper: FunctionType, user: Any) -> str:
    """Return the name of a function that `user` captured.

    If `user` is a nested function of the same file, its own name identifies that file. The helper's name then does not
    depend on whether the file was run or imported.
    """
    inner = inspect.unwrap(helper)
    is_in_same_module = type(inner) is FunctionType and inner.__globals__ is getattr(user, "__globals__", None)
    if not (is_in_same_module and "<" in user.__qualname__ and is_from_file(inner)):
        return name_of(helper)
    return helper.__qualname__ + _namesake_suffix(inner.__code__, inner.__code__.co_filename, helper.__qualname__)


def other_names_of(function: Any, *, has_version: bool) -> list[str]:
    """Return the names that a script's function has when the file is imported, or a module's when the file is run.

    They cannot be one name: two scripts called main.py must stay apart, and a module's name must not depend on its
    path, which differs between hosts and releases.
    """
    inner = inspect.unwrap(function)
    code = getattr(inner, "__code__", None)
    path = getattr(inner, "__globals__", {}).get("__file__")
    if code is None or not path or not has_main_guard(code.co_filename):
        return []

    name = _name_in_file(function, code)
    if _script_of(inner) is None:
        return [f"{Path(path).stem}.{name}{_origin_suffix(os.path.realpath(path), None if has_version else code)}"]
    return [f"{module}.{name}" for module in _import_names(Path(path))]


def _import_names(script: Path) -> list[str]:
    """Return the names by which a script is imported from its folder, from outside its package, or from here."""
    roots = {script.parent, *islice((folder for folder in script.parents if not _is_package(folder)), 1)}
    with suppress(OSError):
        roots.add(Path.cwd())
    paths = (script.with_suffix("").relative_to(root) for root in roots if script.is_relative_to(root))
    return sorted(".".join(path.parts) for path in paths)


def _is_package(folder: Path) -> bool:
    return os.path.exists(folder / "__init__.py")  # noqa: PTH110 - `Path.exists` raises for a folder that is not readable


def _name_in_file(function: Any, code: CodeType) -> str:
    name: str = function.__qualname__
    return name + _namesake_suffix(code, code.co_filename, name) if "<" in name else name


# The filename is an argument because code objects of different files can be equal.
@functools.lru_cache(maxsize=1024)
def _namesake_suffix(code: CodeType, filename: str, qualname: str) -> str:
    """Return what tells a function from others of its name in its file, or "" if there are none.

    It is a digest of the code. A line number would change when a line is added above, and a position among the
    namesakes would pass to another function when one is added.
    """
    namesakes = definitions(filename, code.co_qualname)
    if len(namesakes) == 1 and code.co_qualname == qualname and not qualname.endswith("<lambda>"):
        return ""

    text = _stable_text(code)
    earlier = sum(_position(other) < _position(code) and _stable_text(other) == text for other in namesakes)
    ordinal = f".{earlier}" if earlier else ""
    return f":{digest(text, 8)}{ordinal}"


def _position(code: CodeType) -> tuple[int, int]:
    # One line may hold several lambdas.
    return code.co_firstlineno, next((column for _, _, column, _ in code.co_positions() if column), 0)


def _origin_suffix(origin: object, code: CodeType | None) -> str:
    """code: None for a script's function with a `version`, whose results must stay through edits."""
    return "" if origin is None else f"~{digest(repr((origin, _stable_text(code))), 8)}"


def is_from_file(function: Any) -> bool:
    """Return whether a module or a script defined a function, and not a notebook, `exec` or `python -c`."""
    return _script_of(function) is not None or _origin(function) is None


def _script_of(function: Any) -> str | None:
    """Return the path of the file that defined a function, if that was run as `python FILE`."""
    namespace = getattr(function, "__globals__", {})
    if namespace.get("__name__") not in _MAIN or "get_ipython" in namespace or _is_run_as_module(namespace):
        return None
    path = str(namespace.get("__file__") or "<")
    return None if path.startswith("<") else path


def _is_run_as_module(namespace: dict[str, Any]) -> bool:
    return getattr(namespace.get("__spec__"), "name", "__main__") not in _MAIN


def _origin(function: Any) -> object:
    """Return what identifies the program that defined a function, or None if the name of its module does."""
    namespace = getattr(function, "__globals__", {})
    source = function.__code__.co_filename

    if "get_ipython" in namespace and namespace.get("__name__") in _MAIN:
        path = namespace.get("__vsc_ipynb_file__") or namespace.get("__session__") or os.getenv("JPY_SESSION_NAME")
        return str(path or namespace.get("__file__") or Path.cwd()), _globals_read(function)

    if namespace.get("__name__") in _MAIN:
        if (script := _script_of(function)) is not None:
            return os.path.realpath(script)
        if path := namespace.get("__file__"):
            return None if _is_run_as_module(namespace) else str(path)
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
    seen = {function.__name__}
    pending = [function.__code__]

    while pending:
        for name in {name for code in nested_code(pending.pop()) for name in code.co_names} - seen:
            seen.add(name)
            value = namespace.get(name)
            if inspect.getattr_static(value, "__wrapped__", None) is not None:
                value = inspect.unwrap(value)
            if type(value) is FunctionType and value.__globals__ is namespace:
                found[name] = _stable_text(value.__code__), _stable_text(value.__defaults__)
                pending.append(value.__code__)
            elif value is not None:
                found[name] = _stable_text(value)

    return sorted(found.items())


def bytecode_text(function: Any) -> str:
    """Return a text for a function without source: its bytecode and defaults, and the globals that it uses."""
    return repr((_stable_text((function.__code__, function.__defaults__)), _globals_read(function)))


def _stable_text(value: Any) -> str:
    """Return a text for code or a constant that is the same in every process. Other objects give only their class."""
    cls = type(value)
    if cls is CodeType:
        names = (value.co_names, value.co_varnames, value.co_freevars)
        return digest(_stable_text((value.co_code, value.co_exceptiontable, value.co_consts, names)))
    if cls is tuple:
        return digest(repr(list(map(_stable_text, value))))
    if cls is frozenset:
        return digest(f"frozenset{sorted(map(_stable_text, value))}")
    if cls in FROZEN_DICTS:
        return digest(f"frozendict{sorted(map(_stable_text, value.items()))}")
    if cls is int:
        return hex(value)

    is_constant = cls in _CONSTANTS or cls.__module__.partition(".")[0] in {"datetime", "decimal", "pathlib", "uuid"}
    return repr(value) if is_constant else cls.__qualname__


# The live functions that use each name without a line number, by id. They all come from one place in the source.
_functions_by_name: dict[str, weakref.WeakValueDictionary[int, Any]] = {}


def unique_name_of(function: Any, *, has_version: bool) -> str:
    """Return `name_of(function)`, plus the line number if another live function has that name, as two `def _()` do."""
    name = name_of(function, has_version=has_version)
    code = getattr(inspect.unwrap(function), "__code__", None)
    if "~" in name and not (has_version and is_from_file(inspect.unwrap(function))):
        # The name has a digest of the code.
        return name

    users = _functions_by_name.setdefault(name, weakref.WeakValueDictionary())
    first = next((user for reference in users.valuerefs() if (user := reference()) is not None), function)
    other = getattr(inspect.unwrap(first), "__code__", None)
    if code is None or other is None or _definition_site(code) == _definition_site(other):
        with suppress(TypeError):
            users[id(function)] = function
        return name
    return f"{name}:{code.co_firstlineno}"


def _definition_site(code: Any) -> tuple[str, int]:
    return code.co_filename, code.co_firstlineno


# Random names of objects that are keyed by identity, by `id()`, for as long as each object lives. The number is the
# `id()` of its class if the native key builder may use the name for `self`, and otherwise 0.
identities: dict[int, tuple[weakref.ref[Any], str, int]] = {}
if hasattr(os, "register_at_fork"):
    # A forked child has copies of the objects, whose state will diverge.
    os.register_at_fork(after_in_child=identities.clear)


def identity_of(instance: Any) -> str:
    """Return a name that only this object has, in this process. Raises UnkeyableError if it has no weak references."""
    instance_id = id(instance)
    identity = identities.get(instance_id)
    if identity is None or identity[0]() is not instance:
        try:
            reference = weakref.ref(instance, lambda _: identities.pop(instance_id, None))
        except TypeError:
            raise UnkeyableError(class_name(type(instance))) from None

        new_identity = (reference, f"{type(instance).__qualname__}#{uuid.uuid4().hex}", 0)
        # Threads that make the first call together must agree on one name.
        identity = identities.setdefault(instance_id, new_identity)
        if identity[0]() is not instance:
            identity = identities[instance_id] = new_identity
    return identity[1]
