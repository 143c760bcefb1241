"""The text of a value in a key. Values that differ have different texts, and the text is the same in every process.

The time is linear in the size of the value: each object is visited once, however often it is referenced.
"""

from __future__ import annotations

import dataclasses
import datetime
import enum
import functools
import inspect
import weakref
from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import suppress
from pathlib import PurePath
from types import BuiltinFunctionType
from typing import Any, Final

from .libraries import has_fixed_key, is_django_proxy, reducer_of
from .names import class_name, identities, identity_of, name_of
from .text import CHARS_MAX, FROZEN_DICTS, UnkeyableError, bounded, signature_of

# The repr of these types is the same in every process, and differs between different values.
_SCALARS: Final = frozenset({int, float, bool, complex, type(None), type(...), range})
_STRINGS: Final = frozenset({str, bytes, bytearray})
_PLAIN: Final = _SCALARS | _STRINGS
# Modules whose classes also have such a repr.
_PLAIN_MODULES: Final = frozenset({"datetime", "decimal", "fractions", "ipaddress", "uuid", "zoneinfo"})
_TIMES: Final = (datetime.date, datetime.time, datetime.timedelta)
_IMMUTABLE: Final = (str, bytes, int, float, tuple, frozenset, slice, enum.Enum, PurePath, *_TIMES, *FROZEN_DICTS)

# A level takes up to four of Python's 1000 stack frames.
_DEPTH_MAX: Final = 200
# After writing this many characters, start again and hash each long part. Otherwise a value that refers to one part
# many times would have a text far larger than itself.
_WRITTEN_MAX: Final = 2**25
# A sequence of up to this many plain values needs none of these checks.
_FLAT_MAX: Final = 32

# Classes of which no instance has a text. Remembering them keeps calls of their methods fast.
_opaque_classes: weakref.WeakSet[type] = weakref.WeakSet()


class _TooLongError(Exception):
    pass


def text_of(value: Any) -> str:
    """Return the key text of a value. Raises UnkeyableError if instances of its class cannot be told apart."""
    kind = type(value)
    try:
        if kind in _PLAIN:
            return repr(value)
        if (kind is tuple or kind is list) and len(value) <= _FLAT_MAX and _PLAIN.issuperset(map(type, value)):
            return repr(value) if kind is list else f"({', '.join(map(repr, value))},)"
    except ValueError:
        # An int with too many digits.
        pass

    # The first argument of every class method.
    if issubclass(kind, type) and not hasattr(kind, "__cache_key__"):
        return _text_of_class(value)
    return _write(_Writer, value)


def _text_of_class(value: type) -> str:
    return identity_of(value) if "<" in value.__qualname__ else class_name(value)


def text_of_self(instance: Any) -> str:
    """Return the key text of the `self` of a method: that of its value, or else a name for this one object."""
    kind: Any = type(instance)
    if hasattr(kind, "__cache_key__") or kind not in _opaque_classes:
        with suppress(TypeError):
            return text_of(instance)
        return identity_of(instance)
    name = identity_of(instance)
    # The native key builder looks for a `__cache_key__` on the instance, which must not run its code.
    if not hasattr(kind, "__getattr__") and kind.__getattribute__ is object.__getattribute__:
        identities[id(instance)] = identities[id(instance)][0], name, id(kind)
    return name


def text_of_immutable(value: Any) -> str:
    """Return the key text of a value. Raises UnkeyableError unless that text stays the same while the value lives."""
    return _write(_ImmutableWriter, value)


def _write(writer: type[_Writer], value: Any) -> str:
    try:
        try:
            return writer(is_hashing=False).text(value)
        except _TooLongError:
            return writer(is_hashing=True).text(value)
    except RecursionError:
        raise UnkeyableError("a value that is nested too deeply") from None


class _Writer:
    """Writes the text of one value."""

    __slots__ = ("_depth", "_is_hashing", "_seen", "_written")

    def __init__(self, *, is_hashing: bool) -> None:
        self._is_hashing = is_hashing
        self._depth = 0
        self._written = 0
        # By id: the object, which keeps that id taken; its text, or None while it is being written; and its cost.
        self._seen: dict[int, tuple[object, str | None, int]] = {}

    def text(self, value: Any) -> str:
        kind = type(value)
        if kind in _SCALARS or (kind is str and len(value) <= CHARS_MAX):
            try:
                return repr(value)
            except ValueError:
                # Python limits decimal digits, because they take quadratic time.
                return hex(value)
        if (seen := self._seen.get(id(value))) is not None:
            _, text, cost = seen
            if text is None:
                raise UnkeyableError(f"a {class_name(kind)} that contains itself (a cycle)")
            # Count it again, so that the key does not depend on whether equal parts are one object.
            self._written += cost
        else:
            if self._depth >= _DEPTH_MAX:
                raise UnkeyableError(f"a value that is nested more than {_DEPTH_MAX} levels deep")
            before, self._seen[id(value)] = self._written, (value, None, 0)
            self._depth += 1
            text = self._describe(value, kind)
            self._depth -= 1
            text = bounded(text) if self._is_hashing else text
            self._written += len(text)
            self._seen[id(value)] = value, text, self._written - before
        if self._written > _WRITTEN_MAX and not self._is_hashing:
            raise _TooLongError
        return text

    def _describe(self, value: Any, kind: Any) -> str:
        # Recurse only through list comprehensions. `map` and generators use the C stack, which may be small.
        text = self.text
        if kind is tuple or kind is list:
            inner = ", ".join([text(item) for item in value])
            return f"[{inner}]" if kind is list else f"({inner},)"
        if kind is dict or kind in FROZEN_DICTS:
            inner = "{" + ", ".join(sorted([f"{text(key)}: {text(item)}" for key, item in value.items()])) + "}"
            return inner if kind is dict else f"frozendict({inner})"
        if kind in _STRINGS:
            return repr(value)
        if kind is set or kind is frozenset:
            return f"{kind.__name__}({', '.join(sorted([text(item) for item in value]))})"
        if kind is defaultdict or kind is Counter:
            return f"{kind.__name__}({text(dict(value))})"
        if kind is OrderedDict or kind is deque:
            return f"{kind.__name__}({text(list(value.items() if kind is OrderedDict else value))})"
        if kind is slice:
            return f"slice({text(value.start)}, {text(value.stop)}, {text(value.step)})"
        cache_key = getattr(kind, "__cache_key__", None)
        if cache_key is not None:
            return f"{class_name(kind)}({text(cache_key(value))})"
        if issubclass(kind, enum.Enum):
            return f"{class_name(kind)}.{value.name}" if value.name else f"{class_name(kind)}({value.value!r})"
        for base in (str, int, float, bytes):
            if issubclass(kind, base):
                # Ignore the repr of the subclass. A numpy scalar gets the key of the equal Python value.
                plain = base.__repr__(value)
                return plain if kind.__module__ == "numpy" else f"{class_name(kind)}({plain})"
        if kind.__module__ in _PLAIN_MODULES:
            zone = getattr(value, "tzinfo", None)
            if zone is not None and _has_no_repr(zone):
                return f"{kind.__name__}({value.isoformat()!r}, {class_name(type(zone))})"
            return repr(value)
        if issubclass(kind, PurePath):
            return f"{kind.__name__}({str(value)!r})"
        if "__dataclass_fields__" in kind.__dict__ and _is_described_by_fields(value):
            names = [field.name for field in dataclasses.fields(value) if field.compare]
            return f"{class_name(kind)}({', '.join([f'{name}={text(getattr(value, name))}' for name in names])})"
        if issubclass(kind, tuple):
            # Include the field names: the row classes of different queries may share one name.
            inner = ", ".join([text(item) for item in value])
            return f"{class_name(kind)}{list(getattr(kind, '_fields', ()))}({inner})"
        return self._describe_other(value, kind)

    def _describe_other(self, value: Any, kind: Any) -> str:
        if kind.__module__ == "numpy" and getattr(value, "shape", None) == () and hasattr(value, "dtype"):
            if value.dtype.kind in "OV":
                return f"{value.dtype}({self.text(value.item())})"
            # A numpy number gets the key of the equal Python number. Dates and durations need their unit.
            number = value.item()
            is_plain = type(number) in _PLAIN and value.dtype.kind not in "mM"
            return self.text(number) if is_plain else f"{value.dtype}({value!s})"
        if (reduce := _reduce_time if issubclass(kind, _TIMES) else reducer_of(kind)) is not None:
            return f"{class_name(kind)}({self.text(reduce(value))})"
        if is_django_proxy(kind):
            # Reading `__class__` loads the object.
            _ = value.__class__
            return self.text(value._wrapped)
        if kind is functools.partial:
            return f"partial{self.text((value.func, value.args, value.keywords))}"
        if isinstance(value, type) or (inspect.isroutine(value) and hasattr(value, "__qualname__")):
            return self._describe_routine(value)
        if any(base.__module__ in {"decimal", "fractions", "uuid"} for base in kind.__mro__):
            return f"{class_name(kind)}({str(value)!r})"
        if not dataclasses.is_dataclass(kind):
            _opaque_classes.add(kind)
        raise UnkeyableError(class_name(kind))

    def _describe_routine(self, value: Any) -> str:
        name = value.__qualname__
        bound = getattr(value, "__self__", None)
        if isinstance(value, type):
            return _text_of_class(value)
        if "<" in name:
            # The name of a closure does not identify the values that it captured.
            raise UnkeyableError(f"the lambda or nested function {name}")
        if bound is None or inspect.ismodule(bound):
            return name_of(value)
        return f"{self.text(bound)}.{value.__name__}"


class _ImmutableWriter(_Writer):
    """Refuses every value whose text could change later."""

    __slots__ = ()

    def _describe(self, value: Any, kind: Any) -> str:
        if hasattr(kind, "__cache_key__") or has_fixed_key(kind):
            return text_of(value)
        if issubclass(kind, type):
            is_fixed = "<" not in value.__qualname__
        elif kind is BuiltinFunctionType:
            is_fixed = True
        else:
            is_frozen = getattr(getattr(kind, "__dataclass_params__", None), "frozen", False)
            is_number = kind.__module__ == "numpy" and hasattr(kind, "__float__") and kind.__hash__ is not None
            is_fixed = is_frozen or is_number or issubclass(kind, _IMMUTABLE) or kind.__module__ in _PLAIN_MODULES
        if not is_fixed:
            raise UnkeyableError(class_name(kind))
        return super()._describe(value, kind)


def _has_no_repr(value: object) -> bool:
    """Return whether the repr of an object is its address, which another object may reuse."""
    return repr(value) == object.__repr__(value)


def _reduce_time(value: Any) -> object:
    """Reduce an instance of a subclass of date, time or timedelta, which may be more precise than its base class."""
    state = {name: item for name, item in getattr(value, "__dict__", {}).items() if not name.startswith("_")}
    if isinstance(value, datetime.timedelta):
        return value.days, value.seconds, value.microseconds, repr(value), state
    zone = getattr(value, "tzinfo", None)
    zone_name = class_name(type(zone)) if _has_no_repr(zone) else repr(zone)
    return value.isoformat(), zone_name, getattr(value, "fold", 0), state


def _is_described_by_fields(value: Any) -> bool:
    """Return whether its fields identify a dataclass instance.

    They do not if it both takes other arguments, such as an InitVar, and has other attributes.
    """
    names = {field.name for field in dataclasses.fields(value)}
    if getattr(value, "__dict__", {}).keys() <= names:
        return True
    return signature_of(type(value)).parameters.keys() <= names
