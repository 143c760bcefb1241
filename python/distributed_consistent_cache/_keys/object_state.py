"""The state of a captured object as a text that an equal object has in every process. Used by `owners.py`.

Invariant: only plain data has a text. Two clients that are equal now may log in as different users later.
"""

from __future__ import annotations

import contextlib
from collections import Counter, OrderedDict, defaultdict, deque
from types import BuiltinFunctionType, FunctionType, MemberDescriptorType, SimpleNamespace
from typing import Any, Final, Generic

from .._core import Cache, _Scope
from .closures import is_function, text_if_immutable, variables
from .names import class_name
from .opaque import is_opaque
from .text import FROZEN_DICTS, UnkeyableError, digest
from .values import text_of

# The walk takes a few milliseconds at most, once for each object.
_PARTS_MAX: Final = 2_000

_DICTS: Final = frozenset({dict, defaultdict, OrderedDict, Counter, *FROZEN_DICTS})
_SEQUENCES: Final = frozenset({list, tuple, deque})
_COLLECTIONS: Final = _DICTS | _SEQUENCES | {set, bytearray}
_RECORD_ATTRIBUTES: Final = ("__dataclass_fields__", "__attrs_attrs__", "__pydantic_fields__")
# Locks, events and loggers do not decide what a function returns.
_STATELESS_MODULES: Final = frozenset(
    {"_thread", "threading", "asyncio.locks", "multiprocessing.synchronize", "logging"}
)
# Py_TPFLAGS_IMMUTABLETYPE, which no class statement sets.
_NATIVE_CLASS_FLAG: Final = 1 << 8


def is_plain_data(value: object) -> bool:
    """Return whether an object is a collection, a record or a sentinel, for which an equal one can stand in."""
    cls = type(value)
    is_record = cls is SimpleNamespace or any(hasattr(cls, name) for name in _RECORD_ATTRIBUTES)
    return is_record or cls is object or cls in _COLLECTIONS


def state_of(value: Any) -> str | None:
    """Return a digest of an object's state, "" if it has none, or None if it is not plain data or is too large."""
    if _is_stateless(type(value)) or (type(value) in _COLLECTIONS and not value):
        return ""

    try:
        return digest(repr(_walk(value)))
    except Exception:  # noqa: BLE001 - also a collection that another thread is changing
        return None


def _is_stateless(cls: type) -> bool:
    return cls is object or issubclass(cls, Cache) or cls.__module__ in _STATELESS_MODULES or _is_async_cache(cls)


def _is_async_cache(cls: type) -> bool:
    return cls.__module__ == f"{Cache.__module__}.aio"


def _walk(root: Any) -> list[object]:
    """Describe an object and all that it refers to, breadth first."""
    described: list[object] = []
    positions: dict[int, int] = {}
    pending = [root]

    for value in pending:
        if id(value) in positions:
            described.append(positions[id(value)])
        elif (text := text_if_immutable(value)) is not None:
            described.append(text)
        else:
            positions[id(value)] = len(described)
            parts = _parts(value)
            described.append((class_name(type(value)), len(parts)))
            pending += parts
            _check_size(pending)
    return described


def _check_size(collection: Any) -> None:
    if len(collection) > _PARTS_MAX:
        raise UnkeyableError("an object with too many parts")


def _parts(value: Any) -> list[Any]:
    cls = type(value)
    if cls in _COLLECTIONS:
        _check_size(value)
        if cls in _DICTS:
            return [*value.keys(), *value.values()]
        return list(value) if cls in _SEQUENCES else [text_of(value)]

    if _is_stateless(cls):
        return []
    if issubclass(cls, _Scope):
        return [value._names]
    if cls is BuiltinFunctionType:
        return [value.__name__, value.__self__]
    if is_function(value) and not is_opaque(value):
        place = (value.__module__, value.__qualname__, value.__code__.co_firstlineno) if cls is FunctionType else ()
        return [place, dict(variables(value, is_memoized=False))]
    return [_attributes(value)]


def _attributes(value: Any) -> dict[str, Any]:
    """Return the attributes of a record, without running its code. Raises for other objects, or native state."""
    cls = type(value)
    if not is_plain_data(value) or not all(map(_is_readable, cls.__mro__)):
        raise UnkeyableError(class_name(cls))

    attributes = dict(object.__getattribute__(value, "__dict__")) if cls.__dictoffset__ else {}
    for base in cls.__mro__:
        for name, member in vars(base).items():
            if type(member) is MemberDescriptorType and name != "__dict__":
                # A slot may be empty.
                with contextlib.suppress(AttributeError):
                    attributes[name] = member.__get__(value)
    return attributes


def _is_readable(cls: Any) -> bool:
    if cls in (object, SimpleNamespace, Generic):
        return True

    is_native = cls.__flags__ & _NATIVE_CLASS_FLAG or type(vars(cls).get("__new__")) is BuiltinFunctionType
    return not is_native and bool(cls.__dictoffset__ or "__slots__" in vars(cls))
