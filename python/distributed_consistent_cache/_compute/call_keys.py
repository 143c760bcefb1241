"""What tells the calls of a function apart, as text: the same in every process, and readable where it can be.

report("ada", year=2024)  ->  shop.report('ada', 2024)        arguments in the order of the signature, defaults included
report(Filter(..))        ->  shop.report(shop.Filter(..))    a dataclass by its fields, a collection by what is in it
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

# Python writes these the same everywhere, and different ones differently.
_PLAIN: Final = frozenset({str, int, float, bool, bytes, bytearray, complex, type(None), type(...), range, slice})
# So does it for classes of these modules.
_PLAIN_MODULES: Final = frozenset({"datetime", "decimal", "fractions", "ipaddress", "uuid", "zoneinfo"})

# Longer arguments are told apart by a digest.
CHARS_MAX: Final = 200


def _module(module: str) -> str:
    """Return a module as whoever imports it calls it, also the program's first, and that in a spawned process."""
    if module not in {"__main__", "__mp_main__"}:
        return module
    main = sys.modules.get(module)
    spec, path = getattr(main, "__spec__", None), getattr(main, "__file__", None)
    return spec.name if spec is not None else Path(path).stem if path else "__main__"


def name_of(function: Any, within: tuple[Any, ...] = ()) -> str:
    """Return a function's module and qualified name. One that is made within another has its place, too, and the
    functions that it was made around, but for those that it is `within`."""
    module, name = _module(function.__module__), function.__qualname__
    function = inspect.unwrap(function)
    code = getattr(function, "__code__", None)
    if "<" not in name or code is None or function in within:
        return f"{module}.{name}"
    place = str(code.co_firstlineno)
    if "<lambda>" in name:
        # There may be several in a line.
        place += f".{next((column for _, _, column, _ in code.co_positions() if column), 0)}"
    contents = map(_content, function.__closure__ or ())
    around = [name_of(inner, (*within, function)) for inner in contents if inspect.isfunction(inner)]
    return f"{module}.{name}:{place}" + (f"[{', '.join(around)}]" if around else "")


def _content(cell: Any) -> Any:
    try:
        return cell.cell_contents
    except ValueError:
        # It has none yet.
        return None


# The functions that took a name, by their names, as long as they are there.
_taken: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()


def own_name_of(function: Any) -> str:
    """Return the same, with its line if another function that is there has the name, such as two `def _()`."""
    name, code = name_of(function), getattr(inspect.unwrap(function), "__code__", None)
    other = getattr(inspect.unwrap(_taken.setdefault(name, function)), "__code__", None)
    if code is None or other is None or (code.co_filename, code.co_firstlineno) == _place(other):
        return name
    return f"{name}:{code.co_firstlineno}"


def _place(code: Any) -> tuple[str, int]:
    return code.co_filename, code.co_firstlineno


# Objects that are only themselves, by their ids: what they are called, for as long as they live.
_named: dict[int, tuple[weakref.ref[Any], str]] = {}
if hasattr(os, "register_at_fork"):
    # The child has copies, which go their own ways.
    os.register_at_fork(after_in_child=_named.clear)


def _own_name(thing: Any) -> str:
    number = id(thing)
    known = _named.get(number)
    if known is None or known[0]() is not thing:
        try:
            reference = weakref.ref(thing, lambda _: _named.pop(number, None))
        except TypeError:
            raise _untold(type(thing)) from None
        known = _named[number] = (reference, f"{type(thing).__qualname__}#{uuid.uuid4().hex}")
    return known[1]


def text_of(value: Any) -> str:
    """Return an argument as text. Raises TypeError for one that nothing tells from others of its class."""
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
    named = getattr(kind, "__cache_key__", None)
    if named is not None:
        return f"{_class(kind)}({text_of(named(value))})"
    if isinstance(value, enum.Enum):
        return f"{_class(kind)}.{value.name}" if value.name else f"{_class(kind)}({value.value!r})"
    for base in (str, int, float, bytes):
        if isinstance(value, base):
            # As what it is, whatever it calls itself. A scalar of numpy is the number that it is of.
            text = base.__repr__(value)
            return text if kind.__module__ == "numpy" else f"{_class(kind)}({text})"
    if isinstance(value, type) or inspect.isroutine(value):
        return _text_of_routine(value)
    if kind.__module__ in _PLAIN_MODULES:
        zone = getattr(value, "tzinfo", None)
        if zone is not None and repr(zone) == object.__repr__(zone):
            # It calls itself by its address, which another may have later.
            return f"{kind.__name__}({value.isoformat()!r}, {_class(type(zone))})"
        return repr(value)
    if isinstance(value, PurePath):
        return f"{kind.__name__}({str(value)!r})"
    if "__dataclass_fields__" in kind.__dict__ and _is_its_fields(value):
        fields = (
            f"{field.name}={text_of(getattr(value, field.name))}"
            for field in dataclasses.fields(value)
            if field.compare
        )
        return f"{_class(kind)}({', '.join(fields)})"
    if isinstance(value, tuple):
        # Rows of all queries may have classes of one name.
        return f"{_class(kind)}{list(getattr(kind, '_fields', ()))}({', '.join(map(text_of, value))})"
    if kind.__module__ == "numpy" and getattr(value, "shape", None) == ():
        # A number of numpy is that number; a date has a unit.
        number = value.item()
        is_plain = type(number) in _PLAIN and value.dtype.kind not in "mM"
        return text_of(number) if is_plain else f"{value.dtype}({value!s})"
    raise _untold(kind)


def _is_its_fields(value: Any) -> bool:
    """Return whether its fields describe a dataclass: not if it is made of more, as of an InitVar, and keeps more."""
    names = {field.name for field in dataclasses.fields(value)}
    if getattr(value, "__dict__", {}).keys() <= names:
        return True
    return inspect.signature(type(value)).parameters.keys() <= names


def _text_of_bound(function: Any) -> str:
    """Return whose method it is, if it is anybody's."""
    bound = getattr(inspect.unwrap(function, stop=inspect.ismethod), "__self__", None)
    if bound is None or inspect.ismodule(bound):
        return ""
    if isinstance(bound, type) or hasattr(type(bound), "__cache_key__"):
        return f"[{text_of(bound)}]"
    try:
        return f"[{_own_name(bound)}]"
    except TypeError:
        return f"[#{uuid.uuid4().hex}]"


def _text_of_argument(parameter: inspect.Parameter, value: Any) -> str:
    try:
        return text_of(value)
    except TypeError:
        # Such as `object()`, which stands for "not given".
        if value is parameter.default:
            return "<default>"
        raise


def _untold(kind: type) -> TypeError:
    return TypeError(
        f"nothing tells one {_class(kind)} from another: give it a method __cache_key__, or give memoize a key="
    )


def _text_of_routine(value: Any) -> str:
    name, bound = value.__qualname__, getattr(value, "__self__", None)
    if "<" in name and isinstance(value, type):
        return _own_name(value)
    if "<" in name:
        # What it was made with is not in its name.
        raise _untold(type(value))
    if bound is None or inspect.ismodule(bound):
        return f"{_module(getattr(value, '__module__', 'builtins'))}.{name}"
    return f"{text_of(bound)}.{value.__name__}"


def _class(kind: type) -> str:
    return f"{_module(kind.__module__)}.{kind.__qualname__}"


class Arguments:
    """How the calls of one function are told apart."""

    def __init__(self, function: Callable[..., Any], version: object, key: Callable[..., object] | None) -> None:
        """version: of what the function does. key: makes of the arguments what tells calls apart."""
        self.name = (
            own_name_of(function) + _text_of_bound(function) + ("" if version is None else f"@{text_of(version)}")
        )
        self.opening = f"{self.name}("
        self._key = key
        self._signature = inspect.signature(function)
        self._own = inspect.signature(function, follow_wrapped=False) if hasattr(function, "__wrapped__") else None
        parameters = self._signature.parameters.values()
        usual = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.POSITIONAL_ONLY)
        self._names = tuple(parameter.name for parameter in parameters)
        self.is_usual = key is None and all(parameter.kind in usual for parameter in parameters)
        # `self` of a method: an object may be only itself there, as its name does not keep it alive.
        self._is_method = bool(self._names) and self._names[0] == "self"
        # What follows the arguments of a call that gives so many: the defaults of the others, if all have one.
        self.endings: list[str | None] = [None] * (len(self._names) + 1)
        if self.is_usual:
            self._find_endings()

    def _find_endings(self) -> None:
        ending = ""
        self.endings[len(self._names)] = ending
        for place, parameter in reversed(list(enumerate(self._signature.parameters.values()))):
            if parameter.default is parameter.empty:
                break
            try:
                default = text_of(parameter.default)
            except TypeError:
                break
            ending = f"{', ' if place else ''}{default}{ending}"
            self.endings[place] = ending

    def text(self, given: tuple[Any, ...], named: dict[str, Any]) -> str:
        """Return the key of a call. Raises TypeError for arguments that the function does not take."""
        if self._key is not None:
            return self._bounded(text_of(self._key(*given, **named)))
        if (
            self.is_usual
            and not named
            and len(given) < len(self.endings)
            and (ending := self.endings[len(given)]) is not None
        ):
            try:
                return self._bounded(", ".join(self._texts(given)) + ending)
            except TypeError:
                # It may be a default that is passed on.
                pass
        try:
            bound = self._signature.bind(*given, **named)
        except TypeError:
            if self._own is None:
                raise
            # What wraps it gives it an argument.
            bound = self._own.bind(*given, **named)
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

    def _texts(self, given: tuple[Any, ...]) -> list[str]:
        if not (self._is_method and given):
            return list(map(text_of, given))
        try:
            first = text_of(given[0])
        except TypeError:
            first = _own_name(given[0])
        return [first, *map(text_of, given[1:])]

    def _bounded(self, texts: str) -> str:
        if len(texts) <= CHARS_MAX:
            return f"{self.opening}{texts})"
        return f"{self.opening}#{hashlib.blake2b(texts.encode(), digest_size=16).hexdigest()})"
