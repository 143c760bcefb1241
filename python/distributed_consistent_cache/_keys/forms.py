"""How the instances of a class are written in a key. That depends only on the class, so it is decided once."""

from __future__ import annotations

import dataclasses
import datetime
import enum
import weakref
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from .libraries import reducer_of
from .names import class_name

if TYPE_CHECKING:
    from collections.abc import Callable

# Modules whose classes have a repr that is the same in every process, and differs between different values.
PLAIN_MODULES: Final = frozenset({"datetime", "decimal", "fractions", "ipaddress", "uuid", "zoneinfo"})
TIMES: Final[tuple[type, ...]] = (datetime.date, datetime.time, datetime.timedelta)


class Form(NamedTuple):
    """What `values.py` needs to know of a class. It does not keep the class alive."""

    name: str
    write: Callable[[Any], str] | None
    """Returns the text of a value that has no parts."""
    reduce: Callable[[Any], object] | None
    """Returns the parts that identify a value."""
    declared_fields: object
    """Its own `__dataclass_fields__`, or None. IPython's autoreload replaces those."""
    fields: frozenset[str]
    compared_fields: list[str]
    extends_plain: bool
    """Whether it is a subclass of a string or a number, whose attributes `write` leaves out."""


# By the `id` of a living class.
known_forms: Final[dict[int, Form]] = {}


def form_of(cls: type) -> Form:
    """Return the form of a class that has no `__cache_key__`."""
    form = known_forms.get(id(cls))
    declared = cls.__dict__.get("__dataclass_fields__")
    if form is not None and form.declared_fields is declared:
        return form

    if form is None:
        weakref.finalize(cls, known_forms.pop, id(cls), None).atexit = False

    name = class_name(cls)
    fields = dataclasses.fields(cls) if declared is not None else ()
    is_complete = issubclass(cls, enum.Enum) or cls.__module__ == "numpy"
    form = known_forms[id(cls)] = Form(
        name,
        write=_writer_of(cls, name),
        reduce=_reduce_time if issubclass(cls, TIMES) else reducer_of(cls),
        declared_fields=declared,
        fields=frozenset(field.name for field in fields),
        compared_fields=[field.name for field in fields if field.compare],
        extends_plain=issubclass(cls, (str, int, float, bytes)) and not is_complete,
    )
    return form


def _writer_of(cls: type, name: str) -> Callable[[Any], str] | None:
    if issubclass(cls, enum.Enum):
        return lambda value: f"{name}.{member}" if (member := value.name) else f"{name}({value.value!r})"

    for base in (str, int, float, bytes):
        if issubclass(cls, base):
            # Ignore the repr of the subclass. A numpy scalar gets the key of the equal Python value.
            plain: Callable[[Any], str] = base.__repr__
            return plain if cls.__module__ == "numpy" else lambda value: f"{name}({plain(value)})"  # noqa: B023 - the loop ends here

    if cls.__module__ in PLAIN_MODULES:
        return _write_time if hasattr(cls, "tzinfo") else repr
    if issubclass(cls, PurePath):
        return lambda value: f"{type(value).__name__}({str(value)!r})"
    return None


def _write_time(value: Any) -> str:
    zone = value.tzinfo
    if zone is not None and type(zone) is not datetime.timezone and _has_no_repr(zone):
        return f"{type(value).__name__}({value.isoformat()!r}, {class_name(type(zone))})"
    return repr(value)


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
