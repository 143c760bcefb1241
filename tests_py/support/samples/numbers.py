"""Objects that are numbers, or only look like them, and a check of the error messages about them."""

import datetime
import math
import unicodedata
from collections.abc import Callable
from decimal import Decimal
from fractions import Fraction
from typing import Any

import numpy


class Index:
    """Has `__index__`, and a text that cannot be had."""

    def __init__(self, number: int) -> None:
        self.number = number

    def __index__(self) -> int:
        return self.number

    def __repr__(self) -> str:
        raise RuntimeError("no text")


class Float:
    """Has `__float__` only."""

    def __init__(self, number: float) -> None:
        self.number = number

    def __float__(self) -> float:
        return self.number


INTS: list[Callable[[int], Any]] = [Index, numpy.int64, numpy.uint64, numpy.int8, numpy.array]

LIVES: list[Any] = [
    60,
    60.0,
    Index(60),
    Float(60.0),
    Fraction(60),
    Decimal(60),
    datetime.timedelta(minutes=1),
    numpy.int64(60),
    numpy.float32(60),
    numpy.float64(60),
    numpy.float16(60),
    numpy.timedelta64(1, "m"),
    numpy.timedelta64(60_000, "ms"),
]

NO_NUMBERS: list[Any] = [
    True,
    False,
    numpy.bool_(True),
    "5",
    b"5",
    numpy.str_("5"),
    numpy.str_("all"),
    numpy.bytes_(b"5"),
    None.__class__,
    1j,
    numpy.complex64(5),
    numpy.datetime64("2026-01-01"),
    [5],
    numpy.array([1, 2]),
    object(),
    datetime.date(2026, 1, 1),
    numpy.timedelta64("NaT"),
    numpy.timedelta64(5),  # of what?
]


class BrokenError(Exception):
    """What the objects below raise."""


# Nothing of these is to be found in a message as it is.
CONTROL = "\x1b[31mred\r\n\x07\x9b\u202e"


class Unprintable:
    """Has a long name, and no text."""

    def __repr__(self) -> str:
        raise BrokenError

    __str__ = __repr__


class Endless:
    def __repr__(self) -> str:
        return "e" * 10**6

    __str__ = __repr__


class Raw:
    def __repr__(self) -> str:
        return CONTROL

    __str__ = __repr__


class Loud(int):
    """An int with a text of its own."""

    def __repr__(self) -> str:
        return CONTROL * 1000

    __str__ = __repr__


NASTY: dict[str, Any] = {
    "huge int": 10**5000,
    "huge negative int": -(10**5000),
    "huge int of the user's own": Loud(10**5000),
    "loud int": Loud(-7),
    "huge str": "x" * 10**6,
    "huge bytes": b"x" * 10**6,
    "control characters": CONTROL,
    "huge control characters": CONTROL * 10**5,
    "surrogates": "\ud800" * 10**5,
    "unprintable": Unprintable(),
    "endless": Endless(),
    "raw": Raw(),
    "a long type": type("T" * 10**5, (), {})(),
    "a raw type": type(CONTROL, (), {})(),
    "huge index": Index(10**5000),
    "huge list": ["x" * 10**6] * 10**5,
    "huge tuple": (10**5000,) * 10,
    "nested": [[[[[[]]]]]],
    "unprintable key": {Unprintable(): 1},
    "nan": math.nan,
    "huge decimal": Decimal(10) ** 5000,
}
ITSELF: list[Any] = []
ITSELF.append(ITSELF)
NASTY["a list in itself"] = ITSELF


def check_messages(call: Callable[[Any], Any]) -> None:
    """Whatever it is given, what it says is short and can be printed."""
    for what, given in NASTY.items():
        try:
            call(given)
        except (TypeError, ValueError, OverflowError, OSError) as error:
            said = [str(error), *getattr(error, "__notes__", [])]
        else:
            continue
        for text in said:
            assert len(text) < 1000, f"{what}: {len(text)}"
            assert "unprintable" not in text.replace("Unprintable", ""), what
            assert "\x1b" not in text, f"{what}: {text!r}"
            bad = [c for c in text if unicodedata.category(c) in ("Cc", "Cf", "Cs")]
            assert not bad, f"{what}: {text!r}"
