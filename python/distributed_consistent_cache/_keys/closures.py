"""Tells apart the functions that one factory or decorator makes, by the variables that they captured.

Immutable values become part of the key. Other objects cannot, so a difference between them causes a warning.
"""

from __future__ import annotations

import functools
import inspect
import sys
import warnings
import weakref
from contextlib import suppress
from types import FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .names import identity_of, name_of_helper
from .text import FROZEN_DICTS, bounded, digest
from .values import text_of, text_of_immutable

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

# The names that are remembered for each cache. A factory may make a new one for every request.
_NAMES_MAX: Final = 1024
# Larger captured collections are compared by identity only, so that decorating stays fast.
_ITEMS_MAX: Final = 1000
_COLLECTIONS: Final = frozenset({list, dict, set, tuple, bytearray, *FROZEN_DICTS})
_RECORD_ATTRIBUTES: Final = ("__dataclass_fields__", "__attrs_attrs__", "__pydantic_fields__")
# Stands for a variable that is assigned after the function is defined.
_UNASSIGNED: Final = object()


class Captured:
    """The variables that a function captured, including those of its decorators and of the functions it captured."""

    def __init__(self, function: Any, ignored: Collection[str]) -> None:
        """ignored: the names of variables to leave out."""
        self.names: set[str] = set()
        self.objects: list[tuple[str, Any]] = []
        # Whether `text` may be different at the first call.
        self.may_change = False

        parts: list[str] = []
        functions = [function]
        seen = {id(function): 0}
        innermost = inspect.unwrap(function)

        for current in functions:
            for name, value in _variables(current, is_memoized=current is innermost):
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
                elif _is_function(value):
                    seen[id(value)] = len(functions)
                    functions.append(value)
                    cls = type(value)
                    helper_name = name_of_helper(value, innermost) if cls is FunctionType else cls.__name__
                    parts.append(f"{name}={helper_name}")
                elif (text := _text_if_immutable(value)) is not None:
                    self.may_change = True
                    parts.append(f"{name}={text}")
                elif type(value) is not object:
                    self.objects.append((name, value))

            if type(current) is FunctionType and hasattr(current, "__wrapped__"):
                parts.append(f"@{current.__code__.co_qualname}")

        self.text = f"[{bounded(', '.join(parts))}]" if parts else ""


def _is_function(value: Any) -> bool:
    # Neither `isinstance` nor `getattr`: both would load a lazy proxy.
    if type(value) in (FunctionType, MethodType, functools.partial):
        return True
    return callable(value) and type(inspect.getattr_static(value, "__wrapped__", None)) is FunctionType


def _wraps(value: Any, function: Any) -> bool:
    return _is_function(value) and inspect.unwrap(value) is function


def _variables(function: Any, *, is_memoized: bool) -> Iterator[tuple[str, Any]]:
    cls = type(function)
    if cls is functools.partial:
        yield "func", function.func
        yield from ((f"args[{position}]", value) for position, value in enumerate(function.args))
        yield from sorted(function.keywords.items())
    elif cls is MethodType and not is_memoized:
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


def _text_if_immutable(value: Any) -> str | None:
    if type(value) is ModuleType:
        return value.__name__
    # `__cache_key__` may raise anything while its object is still being initialized.
    with suppress(Exception):
        return text_of_immutable(value)
    return None


def _fingerprint(value: Any) -> str | None:
    """Return a text that only the same or an equal object has, or None if there is none."""
    cls = type(value)
    is_small_collection = cls in _COLLECTIONS and len(value) <= _ITEMS_MAX
    if is_small_collection or any(hasattr(cls, attribute) for attribute in _RECORD_ATTRIBUTES):
        with suppress(Exception):
            return digest(text_of(value))
    return None


class _CapturedObject(NamedTuple):
    """A captured object, without a reference that would keep it alive."""

    address: int
    identity: str | None
    fingerprint: str | None

    @classmethod
    def of(cls, value: Any) -> _CapturedObject:
        identity = identity_of(value) if type(value).__weakrefoffset__ else None
        return cls(id(value), identity, _fingerprint(value))

    def matches(self, value: Any, *, is_alive: bool) -> bool:
        if self.address == id(value):
            if self.identity is not None and type(value).__weakrefoffset__:
                if self.identity == identity_of(value):
                    return True
            elif is_alive or (self.identity is None and self.fingerprint is None):
                # The address may have been reused. Without other evidence, assume that it was not.
                return True
        return self.fingerprint is not None and self.fingerprint == _fingerprint(value)


class _FirstDefinition(NamedTuple):
    """The first function that was memoized under a name."""

    function: weakref.ref[Any]
    text: str
    objects: list[_CapturedObject]


_first_by_cache: weakref.WeakKeyDictionary[Any, dict[str, _FirstDefinition]] = weakref.WeakKeyDictionary()


def distinct_name(cache: Any, name: str, function: Any, captured: Captured) -> str:
    """Return a name for a function that includes what it captured. Warns if that cannot tell it from another one."""
    if not type(function).__weakrefoffset__:
        return name

    first_by_name = _first_by_cache.setdefault(cache, {})
    if "<" in function.__qualname__:
        name += captured.text
    elif first_by_name.get(name, captured).text != captured.text:
        # A function of a module keeps its name, unless it is memoized again with other decorators.
        name += captured.text or "[]"

    first = first_by_name.get(name)
    if first is None:
        if len(first_by_name) >= _NAMES_MAX:
            nested_names = [known_name for known_name in list(first_by_name) if "<" in known_name]
            for nested_name in nested_names[: _NAMES_MAX // 2]:
                first_by_name.pop(nested_name, None)

        objects = [_CapturedObject.of(value) for _, value in captured.objects]
        first_by_name[name] = _FirstDefinition(weakref.ref(function), captured.text, objects)
        return name

    is_alive = first.function() is not None
    pairs = zip(first.objects, captured.objects, strict=False)
    if differing := [variable for old, (variable, value) in pairs if not old.matches(value, is_alive=is_alive)]:
        warnings.warn(
            f"{function.__qualname__} is memoized again with another object in the captured variable "
            f"{differing[0]!r}, which is not part of the key, so both functions share their results. "
            "To keep them apart, pass version= to memoize or give the object a __cache_key__ method. "
            f"If it does not affect the result, pass ignore=[{differing[0]!r}]",
            RuntimeWarning,
            stacklevel=_caller_level(),
        )
    return name


def _caller_level() -> int:
    """Return the `stacklevel` of the first frame outside this package."""
    package = __name__.partition(".")[0]
    frame = sys._getframe(1)
    level = 1
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).partition(".")[0] == package:
        frame = frame.f_back
        level += 1
    return level
