"""Cache keys for memoized calls: equal in every process, and readable where possible.

  report("ada", year=2024)  ->  shop.report('ada', 2024)       arguments in signature order, including defaults
  report(Filter(..))        ->  shop.report(shop.Filter(..))   a dataclass by its fields, a collection by its items

Invariant: these keys are stored on servers and in snapshots, so their format must not change.
"""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import inspect
import os
import sys
import uuid
import weakref
from collections import Counter, OrderedDict, defaultdict, deque
from pathlib import Path, PurePath
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

# The repr of these types is the same in every process, and differs between different values.
_PLAIN: Final = frozenset({str, int, float, bool, bytes, bytearray, complex, type(None), type(...), range, slice})
# Modules whose classes also have such a repr.
_PLAIN_MODULES: Final = frozenset({"datetime", "decimal", "fractions", "ipaddress", "uuid", "zoneinfo"})

# Longer argument lists are replaced by a digest.
CHARS_MAX: Final = 200


def _module(module: str) -> str:
    """Return the importable name of a module. Resolves `__main__`, also in a spawned process."""
    if module not in {"__main__", "__mp_main__"}:
        return module
    main = sys.modules.get(module)
    spec, path = getattr(main, "__spec__", None), getattr(main, "__file__", None)
    return spec.name if spec is not None else Path(path).stem if path else "__main__"


def name_of(function: Any, enclosing: tuple[Any, ...] = ()) -> str:
    """Return a function's module and qualified name.

    A nested function also gets its source position, and the names of the functions in its closure. `enclosing` holds
    the functions whose closures are being named, and stops the recursion.
    """
    module, name = _module(function.__module__), function.__qualname__
    function = inspect.unwrap(function)
    code = getattr(function, "__code__", None)
    if "<" not in name or code is None or function in enclosing:
        return f"{module}.{name}"
    place = str(code.co_firstlineno)
    if "<lambda>" in name:
        # One line may hold several lambdas.
        place += f".{next((column for _, _, column, _ in code.co_positions() if column), 0)}"
    contents = map(_content, function.__closure__ or ())
    enclosed = [name_of(inner, (*enclosing, function)) for inner in contents if inspect.isfunction(inner)]
    return f"{module}.{name}:{place}" + (f"[{', '.join(enclosed)}]" if enclosed else "")


def _content(cell: Any) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        # The cell is still empty.
        return None


# The live functions that use each name without a line number, by id. They all come from one place in the source.
_functions_by_name: dict[str, weakref.WeakValueDictionary[int, Any]] = {}


def unique_name_of(function: Any) -> str:
    """Return `name_of(function)`, plus the line number if another live function has that name, as two `def _()` do."""
    name, code = name_of(function), getattr(inspect.unwrap(function), "__code__", None)
    users = _functions_by_name.setdefault(name, weakref.WeakValueDictionary())
    first = next((user for reference in users.valuerefs() if (user := reference()) is not None), function)
    other = getattr(inspect.unwrap(first), "__code__", None)
    if code is None or other is None or _place(code) == _place(other):
        users[id(function)] = function
        return name
    return f"{name}:{code.co_firstlineno}"


def _place(code: Any) -> tuple[str, int]:
    return code.co_filename, code.co_firstlineno


# Random names of objects that are keyed by identity, by `id()`, for as long as each object lives.
_identities: dict[int, tuple[weakref.ref[Any], str]] = {}
if hasattr(os, "register_at_fork"):
    # A forked child has copies of the objects, whose state will diverge.
    os.register_at_fork(after_in_child=_identities.clear)


def _identity_of(instance: Any) -> str:
    number = id(instance)
    known = _identities.get(number)
    if known is None or known[0]() is not instance:
        try:
            reference = weakref.ref(instance, lambda _: _identities.pop(number, None))
        except TypeError:
            raise _unkeyable(type(instance)) from None
        known = _identities[number] = (reference, f"{type(instance).__qualname__}#{uuid.uuid4().hex}")
    return known[1]


def text_of(value: Any) -> str:
    """Return the key text of an argument. Raises TypeError if instances of its class cannot be told apart."""
    kind = type(value)
    if kind in _PLAIN:
        return repr(value)
    if kind is tuple or kind is list:
        inner = ", ".join(map(text_of, value))
        return f"[{inner}]" if kind is list else f"({inner},)"
    if kind is dict:
        return "{" + ", ".join(sorted(f"{text_of(key)}: {text_of(item)}" for key, item in value.items())) + "}"
    if kind is set or kind is frozenset:
        return f"{kind.__name__}({', '.join(sorted(map(text_of, value)))})"
    if kind is defaultdict or kind is Counter:
        return f"{kind.__name__}({text_of(dict(value))})"
    if kind is OrderedDict or kind is deque:
        return f"{kind.__name__}({text_of(list(value.items() if kind is OrderedDict else value))})"
    cache_key = getattr(kind, "__cache_key__", None)
    if cache_key is not None:
        return f"{_class(kind)}({text_of(cache_key(value))})"
    if isinstance(value, enum.Enum):
        return f"{_class(kind)}.{value.name}" if value.name else f"{_class(kind)}({value.value!r})"
    for base in (str, int, float, bytes):
        if isinstance(value, base):
            # Ignore the repr of the subclass. A numpy scalar gets the key of the equal Python value.
            text = base.__repr__(value)
            return text if kind.__module__ == "numpy" else f"{_class(kind)}({text})"
    if isinstance(value, type) or inspect.isroutine(value):
        return _text_of_routine(value)
    if kind.__module__ in _PLAIN_MODULES:
        zone = getattr(value, "tzinfo", None)
        if zone is not None and repr(zone) == object.__repr__(zone):
            # The repr of this time zone is its address, which another object may reuse.
            return f"{kind.__name__}({value.isoformat()!r}, {_class(type(zone))})"
        return repr(value)
    if isinstance(value, PurePath):
        return f"{kind.__name__}({str(value)!r})"
    if "__dataclass_fields__" in kind.__dict__ and _is_described_by_fields(value):
        fields = (
            f"{field.name}={text_of(getattr(value, field.name))}"
            for field in dataclasses.fields(value)
            if field.compare
        )
        return f"{_class(kind)}({', '.join(fields)})"
    if isinstance(value, tuple):
        # Include the field names: the row classes of different queries may share one name.
        return f"{_class(kind)}{list(getattr(kind, '_fields', ()))}({', '.join(map(text_of, value))})"
    if kind.__module__ == "numpy" and getattr(value, "shape", None) == ():
        # A numpy number gets the key of the equal Python number. Dates and durations need their unit.
        number = value.item()
        is_plain = type(number) in _PLAIN and value.dtype.kind not in "mM"
        return text_of(number) if is_plain else f"{value.dtype}({value!s})"
    raise _unkeyable(kind)


def _is_described_by_fields(value: Any) -> bool:
    """Return whether its fields identify a dataclass instance.

    They do not if it both takes other arguments, such as an InitVar, and has other attributes.
    """
    names = {field.name for field in dataclasses.fields(value)}
    if getattr(value, "__dict__", {}).keys() <= names:
        return True
    return inspect.signature(type(value)).parameters.keys() <= names


def _text_of_bound(function: Any) -> str:
    """Return the key text of the object that a method is bound to, or "" for a function."""
    bound = getattr(inspect.unwrap(function, stop=inspect.ismethod), "__self__", None)
    if bound is None or inspect.ismodule(bound):
        return ""
    if isinstance(bound, type) or hasattr(type(bound), "__cache_key__"):
        return f"[{text_of(bound)}]"
    try:
        return f"[{_identity_of(bound)}]"
    except TypeError:
        return f"[#{uuid.uuid4().hex}]"


def _text_of_argument(parameter: inspect.Parameter, value: Any) -> str:
    try:
        return text_of(value)
    except TypeError:
        # A sentinel default, such as `object()`.
        if value is parameter.default:
            return "<default>"
        raise


def _unkeyable(kind: type) -> TypeError:
    return TypeError(
        f"cannot build a cache key from {_class(kind)}: give it a __cache_key__ method, or pass key= to memoize"
    )


def _text_of_routine(value: Any) -> str:
    name, bound = value.__qualname__, getattr(value, "__self__", None)
    if "<" in name and isinstance(value, type):
        return _identity_of(value)
    if "<" in name:
        # The name of a closure does not identify the values that it captured.
        raise _unkeyable(type(value))
    if bound is None or inspect.ismodule(bound):
        return f"{_module(getattr(value, '__module__', 'builtins'))}.{name}"
    return f"{text_of(bound)}.{value.__name__}"


def _class(kind: type) -> str:
    return f"{_module(kind.__module__)}.{kind.__qualname__}"


class KeyBuilder:
    """Builds the cache keys for the calls of one function."""

    def __init__(self, function: Callable[..., Any], version: object, key: Callable[..., object] | None) -> None:
        """version, key: as in `Cache.memoize`."""
        self.name = (
            unique_name_of(function) + _text_of_bound(function) + ("" if version is None else f"@{text_of(version)}")
        )
        self.prefix = f"{self.name}("
        self._key = key
        self._signature = inspect.signature(function)
        self._wrapper_signature = (
            inspect.signature(function, follow_wrapped=False) if hasattr(function, "__wrapped__") else None
        )
        parameters = self._signature.parameters.values()
        positional = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.POSITIONAL_ONLY)
        self._names = tuple(parameter.name for parameter in parameters)
        self.is_positional = key is None and all(parameter.kind in positional for parameter in parameters)
        # The `self` of a method may be keyed by identity. Its key does not keep it alive.
        self._is_method = bool(self._names) and self._names[0] == "self"
        # By number of positional arguments: the key text of the remaining defaults, or None if one is missing.
        self.default_suffixes: list[str | None] = [None] * (len(self._names) + 1)
        if self.is_positional:
            self._find_default_suffixes()

    def _find_default_suffixes(self) -> None:
        suffix = ""
        self.default_suffixes[len(self._names)] = suffix
        for place, parameter in reversed(list(enumerate(self._signature.parameters.values()))):
            if parameter.default is parameter.empty:
                break
            try:
                default = text_of(parameter.default)
            except TypeError:
                break
            suffix = f"{', ' if place else ''}{default}{suffix}"
            self.default_suffixes[place] = suffix

    def text(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Return the key of a call. Raises TypeError for arguments that the function does not accept."""
        if self._key is not None:
            return self._bounded(text_of(self._key(*args, **kwargs)))
        if (
            self.is_positional
            and not kwargs
            and len(args) < len(self.default_suffixes)
            and (suffix := self.default_suffixes[len(args)]) is not None
        ):
            try:
                return self._bounded(", ".join(self._texts(args)) + suffix)
            except TypeError:
                # The argument may be a sentinel default that was passed explicitly.
                pass
        try:
            bound = self._signature.bind(*args, **kwargs)
        except TypeError:
            if self._wrapper_signature is None:
                raise
            # A decorator supplies one of the arguments.
            bound = self._wrapper_signature.bind(*args, **kwargs)
        bound.apply_defaults()
        texts: list[str] = []
        for name, value in bound.arguments.items():
            parameter = bound.signature.parameters[name]
            kind = parameter.kind
            if kind is inspect.Parameter.VAR_POSITIONAL:
                texts.extend(f"*{text_of(one)}" for one in value)
            elif kind is inspect.Parameter.VAR_KEYWORD:
                texts.extend(
                    f"{key if key.isidentifier() else repr(key)}={text_of(value[key])}" for key in sorted(value)
                )
            elif kind is inspect.Parameter.KEYWORD_ONLY:
                texts.append(f"{name}={_text_of_argument(parameter, value)}")
            elif self._is_method and name == "self":
                texts.extend(self._texts((value,)))
            else:
                texts.append(_text_of_argument(parameter, value))
        return self._bounded(", ".join(texts))

    def _texts(self, args: tuple[Any, ...]) -> list[str]:
        if not (self._is_method and args):
            return list(map(text_of, args))
        try:
            first = text_of(args[0])
        except TypeError:
            first = _identity_of(args[0])
        return [first, *map(text_of, args[1:])]

    def _bounded(self, texts: str) -> str:
        if len(texts) <= CHARS_MAX:
            return f"{self.prefix}{texts})"
        return f"{self.prefix}#{hashlib.blake2b(texts.encode(), digest_size=16).hexdigest()})"
