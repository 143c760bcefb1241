"""Finds a database connection that a function reaches by name: in a global, a closure or a class attribute.

Such objects outlive every request, so a client or a file among them is fine for a background call. A connection is not:
its transaction is the caller's, and SQLite refuses other threads. The search follows only the names that the
application's own code mentions, so it does not see the connections inside a library's pool. The same search finds
a thread-local that holds the caller's tenant.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections import deque
from types import CodeType, FunctionType, MemberDescriptorType, MethodType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .resources import captured, describe, has_base, is_thread_bound_engine
from .thread_locals import LIBRARIES, find_tenant_holder, holds_tenant, is_installed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

# The methods of a connection or a session, of a cursor, and of asyncpg's connection.
_CONNECTION_METHODS: Final = (("commit", "rollback"), ("execute", "fetchone"), ("execute", "is_in_transaction"))
# Classes that give each thread or request its own object, by their package.
_THREAD_LOCALS: Final = {"_thread": {"_local"}, "gevent": {"local"}, "eventlet": {"local"}}
_PER_THREAD: Final = _THREAD_LOCALS | {
    "asgiref": {"Local"},
    "werkzeug": {"Local", "LocalProxy"},
    "sqlalchemy": {"scoped_session", "async_scoped_session"},
}
# Attributes that a call uses without naming them.
_IMPLICIT_NAMES: Final = frozenset({"__call__", "__init__", "__wrapped__"})
_OF_THREAD: Final = "{}, which holds values for the caller's thread only"
_ATOMS: Final = (str, bytes, int, float, bool, type(None))

# A larger container holds data, and not the connections of a program.
_ITEMS_MAX: Final = 16
# About a millisecond. If SQLite's connection is further away, its error makes the caller compute.
_STEPS_MAX: Final = 300


class _Reference(NamedTuple):
    name: str
    target: Any
    attributes: frozenset[str]
    """The names in the code that refers to it."""


def describe_connection(factory: Callable[..., Any]) -> str | None:
    """Name a database connection or a thread-local that a factory may use, or return None."""
    function = inspect.unwrap(getattr(factory, "func", factory))
    package = str(getattr(function, "__module__", "")).partition(".")[0]

    pending = deque([_Reference("the factory", factory, _IMPLICIT_NAMES)])
    # The values keep the objects alive, so that no `id` is used again.
    seen: dict[tuple[int, frozenset[str]], Any] = {}
    while pending and len(seen) < _STEPS_MAX:
        name, target, attributes = reference = pending.popleft()
        if type(target) in _ATOMS or (id(target), attributes) in seen:
            continue
        if is_thread_bound_engine(target):
            return describe(name, target)
        if has_base(target, _THREAD_LOCALS) and holds_tenant(target):
            return _OF_THREAD.format(name)
        if has_base(target, _PER_THREAD):
            continue

        seen[id(target), attributes] = target
        if _is_connection(type(target)):
            return describe(name, target)
        pending.extend(_references(reference, package))

    holder = find_tenant_holder(package)
    return holder and _OF_THREAD.format(holder)


def _is_connection(kind: type) -> bool:
    return any(all(callable(getattr(kind, name, None)) for name in methods) for methods in _CONNECTION_METHODS)


def _references(reference: _Reference, package: str) -> Iterator[_Reference]:
    """Return what the code can reach from an object. Not `isinstance`, which would evaluate a lazy object."""
    name, target, attributes = reference
    kind = type(target)

    if kind is FunctionType:
        yield from _references_of_function(target, package)
    elif kind is MethodType:
        yield _Reference(name, target.__func__, _IMPLICIT_NAMES)
        if _is_own_code(target.__func__, package):
            yield _Reference(name.rpartition(".")[0] or "self", target.__self__, _names_in(target.__func__.__code__))
    elif issubclass(kind, functools.partial):
        yield _Reference(name, target.func, _IMPLICIT_NAMES)
        if _is_own_code(function := inspect.unwrap(target.func), package):
            names = _names_in(function.__code__)
            arguments = [*zip(function.__code__.co_varnames, target.args, strict=False), *target.keywords.items()]
            yield from (_Reference(parameter, argument, names) for parameter, argument in arguments)
    elif kind in (dict, list, tuple):
        items = [] if len(target) > _ITEMS_MAX else list(target.values() if kind is dict else target)
        yield from (_Reference(f"{name}[..]", item, attributes) for item in items)
    else:
        for attribute, value in _attributes_of(target, attributes):
            yield _Reference(f"{name}.{attribute}", value, attributes)


def _references_of_function(function: FunctionType, package: str) -> Iterator[_Reference]:
    yield _Reference(function.__name__, function.__dict__.get("__wrapped__"), _IMPLICIT_NAMES)
    if not _is_own_code(function, package):
        return

    names = _names_in(function.__code__)
    used_globals = [(name, function.__globals__.get(name)) for name in sorted(names)]
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    for name, value in [*used_globals, *captured(function), *(("a default", default) for default in defaults)]:
        yield _Reference(name, value, names)


def _attributes_of(target: Any, names: frozenset[str]) -> Iterator[tuple[str, Any]]:
    """Return the attributes with these names. A property gives its method, which is not called."""
    is_class = issubclass(type(target), type)
    if not is_class:
        names -= {"__init__"}
        own: dict[str, Any] = {}
        # A proxy raises any error while it has no target.
        with contextlib.suppress(Exception):
            own = {name: vars(target)[name] for name in names if name in vars(target)}
        yield from own.items()

    for base in (target if is_class else type(target)).__mro__[:-1]:
        for name in names & vars(base).keys():
            yield name, _bound(vars(base).get(name), target)


def _bound(member: Any, instance: Any) -> Any:
    kind = type(member)
    if kind is MemberDescriptorType:
        with contextlib.suppress(AttributeError, TypeError):
            return member.__get__(instance)

    if kind is property:
        member = member.fget
    elif kind in (classmethod, staticmethod):
        member = member.__func__
    return MethodType(member, instance) if type(member) is FunctionType else member


def _is_own_code(function: Any, package: str) -> bool:
    """Return whether a function belongs to the application, and not to Python or an installed library."""
    if type(function) is not FunctionType:
        return False

    own_package = str(function.__globals__.get("__name__")).partition(".")[0]
    is_library = is_installed(function.__code__.co_filename) or own_package in LIBRARIES
    return own_package == package or not is_library


@functools.lru_cache(maxsize=1024)
def _names_in(code: CodeType) -> frozenset[str]:
    """Return the globals and attributes that this code, or code nested in it, mentions."""
    nested = (_names_in(constant) for constant in code.co_consts if isinstance(constant, CodeType))
    return _IMPLICIT_NAMES.union(code.co_names, *nested)
