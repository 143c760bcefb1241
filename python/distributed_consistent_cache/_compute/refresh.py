"""Decides whether a refresh may run in the background, after the request that triggered it has ended.

It may not if the factory could use something of that request: a session or connection among its arguments, or the
context variables in which frameworks keep their request, tenant and language. The calling request then refreshes the
value itself. With `soft_timeout`, request_context.py takes such variables along instead.
"""

from __future__ import annotations

import contextvars
import functools
from collections import deque
from types import CellType, FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, Final

from .._core import Cache
from .._drivers.runner import Call
from .._keys.text import FROZEN_DICTS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

# Context variables that hold nothing of a request: those of decimal, OpenTelemetry, warnings and sniffio.
_HARMLESS_VARIABLES: Final = frozenset(
    ("decimal_context", "current_context", "_warnings_context", "current_async_library_cvar")
)
# The names of this package's variables, which are harmless too, start with this.
_OWN_PREFIX: Final = "dcc_"

# An object with one of these is a session, a connection, a file or a request, or is attached to a session.
_RESOURCE_ATTRIBUTES: Final = ("close", "aclose", "rollback", "scope", "META", "environ", "_sa_class_manager")

_ATOMS: Final = (str, bytes, int, float, complex, type(None), type, ModuleType, Cache)
_DICTS: Final[tuple[Any, ...]] = (dict, *FROZEN_DICTS)

# A factory that holds more objects than this is not searched to the end, and counts as unsafe.
_OBJECTS_MAX: Final = 1_000


def may_outlive_request(factory: Callable[..., Any]) -> bool:
    """Return whether a factory may be called later, in an empty context."""
    return all(is_harmless(variable.name) for variable in contextvars.copy_context()) and not holds_resource(factory)


def is_harmless(name: str) -> bool:
    """Return whether the context variable with this name holds nothing of a request."""
    return name in _HARMLESS_VARIABLES or name.startswith(_OWN_PREFIX)


def holds_resource(factory: Callable[..., Any]) -> bool:
    """Return whether a factory may hold a session, a connection or a request."""
    # A memoized function's own closure was made when it was defined. Only its arguments belong to the request.
    held = [*factory.args, *factory.keywords.values()] if isinstance(factory, Call) else [factory]
    return may_hold(held, is_resource)


def may_hold(objects: Iterable[Any], matches: Callable[[Any], bool]) -> bool:
    """Return whether these objects, or any that they refer to, match. True if there are too many to tell."""
    pending = list(objects)
    seen: dict[int, Any] = {}
    while pending:
        held = pending.pop()
        if isinstance(held, _ATOMS) or id(held) in seen:
            continue
        seen[id(held)] = held
        if len(seen) > _OBJECTS_MAX or matches(held):
            return True
        pending.extend(_parts(held))
    return False


def is_resource(held: object) -> bool:
    """Return whether an object belongs to one request, or can be closed."""
    kind = type(held)
    own = getattr(held, "__dict__", {})
    # An event loop has `close`, and every asyncio primitive refers to its loop.
    is_ours = kind.__module__.startswith(("asyncio", "distributed_consistent_cache"))
    return not is_ours and any(hasattr(kind, name) or name in own for name in _RESOURCE_ATTRIBUTES)


def _parts(held: Any) -> Iterable[Any]:
    """Return the objects that `held` keeps alive."""
    if isinstance(held, FunctionType):
        cells = [cell.cell_contents for cell in held.__closure__ or () if is_filled(cell)]
        return *cells, *(held.__defaults__ or ()), *(held.__kwdefaults__ or {}).values()
    if isinstance(held, functools.partial):
        return held.func, *held.args, *held.keywords.values()
    if isinstance(held, MethodType):
        return held.__func__, held.__self__
    if isinstance(held, _DICTS):
        return list(held.values())
    if isinstance(held, (list, tuple, set, frozenset, deque)):
        return list(held)
    if type(held).__module__.startswith(("asyncio", "distributed_consistent_cache")):
        return ()

    slots = [getattr(held, name, None) for name in getattr(type(held), "__slots__", ())]
    receiver = getattr(held, "__self__", None) if callable(held) else None
    return receiver, *getattr(held, "__dict__", {}).values(), *slots


def is_filled(cell: CellType) -> bool:
    """Return whether a captured variable has a value."""
    try:
        cell.cell_contents  # noqa: B018 - raises for a variable that has no value yet
    except ValueError:
        return False
    return True
