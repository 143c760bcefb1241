"""Searches the objects that a factory or a value holds for resources: sessions, connections, files and requests.

Invariant: an unknown object that can be closed counts as a resource.
"""

from __future__ import annotations

import functools
import sys
from collections import deque
from types import CellType, FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, Final

from .._core import Cache
from .._keys.text import FROZEN_DICTS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

# Classes that are made to be long-lived and shared, by their package. The search does not look inside them.
_SHAREABLE: Final = {
    "logging": {"Logger", "LoggerAdapter", "Handler"},
    "loguru": {"Logger"},
    "structlog": {"BoundLoggerBase", "BoundLoggerLazyProxy"},
    "httpx": {"Client", "AsyncClient"},
    "requests": {"Session"},
    "urllib3": {"PoolManager"},
    "aiohttp": {"ClientSession"},
    "botocore": {"BaseClient"},
    "redis": {"Redis", "RedisCluster"},
    "sqlalchemy": {"Engine", "AsyncEngine", "sessionmaker", "async_sessionmaker"},
}
# Subclasses of those that belong to one caller.
_NOT_SHAREABLE: Final = {"redis": {"Pipeline", "ClusterPipeline"}}
# SQLAlchemy's pools for in-memory SQLite. They give another thread an empty database, or the caller's connection.
_THREAD_BOUND_POOLS: Final = {"sqlalchemy": {"SingletonThreadPool", "StaticPool", "AssertionPool"}}

_RESOURCE_METHODS: Final = ("close", "aclose", "rollback")
# Resources that have none of those methods.
_OTHER_RESOURCES: Final = {"concurrent": {"Executor"}, "tempfile": {"TemporaryDirectory"}}
# An event loop has `close`, and every asyncio primitive refers to its loop.
_OPAQUE_MODULES: Final = ("asyncio", "distributed_consistent_cache")

_ATOMS: Final = (str, bytes, int, float, complex, type(None), type, ModuleType, Cache)
_DICTS: Final[tuple[Any, ...]] = (dict, *FROZEN_DICTS)

# A search ends after this many objects, and then counts as a match.
_OBJECTS_MAX: Final = 1_000
_TOO_MANY: Final = f"more than {_OBJECTS_MAX} objects, which are too many to check"


def may_hold(objects: Iterable[Any], matches: Callable[[Any], bool]) -> bool:
    """Return whether these objects, or any that they refer to, match. True if there are too many to tell."""
    return _search(objects, matches) is not None


def describe_held(
    objects: Iterable[Any], matches: Callable[[Any], bool], if_too_many: str | None = _TOO_MANY
) -> str | None:
    """Like `may_hold`, but names the object that matches, or returns None."""
    if (seen := _search(objects, matches)) is None:
        return None
    if len(seen) > _OBJECTS_MAX:
        return if_too_many

    *earlier, found = seen.values()
    names = (name for holder in reversed(earlier) for name, part in _named_parts(holder) if part is found)
    return describe(next(names, "an object"), found)


def describe(name: str, held: object) -> str:
    """Name an object in a message. Its `repr` may hold a password."""
    kind = type(held)
    return f"{name} of type {kind.__module__}.{kind.__qualname__}"


def _search(objects: Iterable[Any], matches: Callable[[Any], bool]) -> dict[int, Any] | None:
    """Return the objects that were visited, of which the last one has ended the search, or None without a match."""
    pending = list(objects)
    seen: dict[int, Any] = {}
    while pending:
        held = pending.pop()
        if isinstance(held, _ATOMS) or id(held) in seen:
            continue
        seen[id(held)] = held
        if len(seen) > _OBJECTS_MAX or matches(held):
            return seen
        pending.extend(_parts(held))
    return None


def is_resource(held: Any) -> bool:
    """Return whether an object can be closed, is a request, or may be attached to a session."""
    kind = type(held)
    if kind.__module__.startswith(_OPAQUE_MODULES):
        return False
    if issubclass(kind, dict) and _is_request_data(held):
        return True

    own = getattr(held, "__dict__", {})
    can_close = any(callable(getattr(kind, name, None)) or callable(own.get(name)) for name in _RESOURCE_METHODS)
    return can_close or has_base(held, _OTHER_RESOURCES) or _is_mapped(kind)


def is_callers_resource(held: object) -> bool:
    """Return whether an object is a resource that a background call must not share with its caller."""
    return (is_resource(held) and not _is_shareable(held)) or is_thread_bound_engine(held)


def is_thread_bound_engine(held: Any) -> bool:
    """Return whether an object is a SQLAlchemy engine, or makes sessions of one, that only its caller can use."""
    if has_base(held, {"sqlalchemy": {"scoped_session", "async_scoped_session"}}):
        held = held.session_factory
    if has_base(held, {"sqlalchemy": {"sessionmaker", "async_sessionmaker"}}):
        held = held.kw.get("bind")
    return has_base(held, {"sqlalchemy": {"Engine", "AsyncEngine"}}) and has_base(held.pool, _THREAD_BOUND_POOLS)


def resources_among(objects: Iterable[Any]) -> list[Any]:
    """Return the objects that can be closed among these and all that they refer to, including shared clients."""
    found = []

    def collect(held: object) -> bool:
        if is_resource(held):
            found.append(held)
        return False

    _search(objects, collect)
    return found


def is_closed_client(held: object) -> bool:
    """Return whether an object is a client that counts as long-lived, but has been closed."""
    return _is_shareable(held) and any(getattr(held, name, None) is True for name in ("is_closed", "closed"))


def has_base(held: object, names_by_package: dict[str, set[str]]) -> bool:
    """Return whether an object is an instance of one of these classes, without importing them."""
    return any(
        base.__name__ in names_by_package.get(str(base.__module__).partition(".")[0], ()) for base in type(held).__mro__
    )


def _is_shareable(held: object) -> bool:
    return has_base(held, _SHAREABLE) and not has_base(held, _NOT_SHAREABLE)


def _is_request_data(held: dict[Any, Any]) -> bool:
    """Return whether a dict is a WSGI environment or an ASGI scope. Each framework's request holds one."""
    kind = dict.get(held, "type")
    return "wsgi.input" in held or (isinstance(kind, str) and kind in {"http", "websocket"} and "headers" in held)


def _is_mapped(kind: type) -> bool:
    return "sqlalchemy.orm" in sys.modules and sys.modules["sqlalchemy"].inspect(kind, raiseerr=False) is not None


def captured(function: FunctionType) -> list[tuple[str, Any]]:
    """Return the names and values of the variables that a closure has captured."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return [(name, cell.cell_contents) for name, cell in cells if is_filled(cell)]


def _named_parts(held: Any) -> list[tuple[str, Any]]:
    if isinstance(held, FunctionType):
        return captured(held)

    attributes = list(getattr(held, "__dict__", {}).items())
    return [(f"{type(held).__name__}.{name}", part) for name, part in attributes]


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
    if type(held).__module__.startswith(_OPAQUE_MODULES) or _is_shareable(held):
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
