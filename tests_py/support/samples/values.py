"""Values of many types and lengths."""

import collections
import dataclasses
import datetime
import decimal
import enum
import fractions
import pathlib
import struct
import uuid
from typing import Any, NamedTuple


def is_same(one: Any, other: Any) -> bool:
    """Equal and of one type all the way down; floats by their bits."""
    if type(one) is not type(other):
        return False
    if isinstance(one, float):
        return struct.pack("d", one) == struct.pack("d", other)
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(is_same, one, other))
    if isinstance(one, dict):
        return is_same(list(one.items()), list(other.items()))
    return bool(one == other)


# Lengths around which the form of a pickle changes.
LENGTHS = [0, 1, 2, 3, 4, 127, 128, 187, 188, 189, 254, 255, 256, 257, *range(65525, 65551), 131_072]
# Lengths around which the way through the cache changes.
LONG_LENGTHS = [16 * 1024 + near for near in (-20, -16, -11, -5, -1, 0, 1, 5)] + [2**20 - 1, 2**20, 2**20 + 1, 2**22]


class Point(NamedTuple):
    x: int
    y: float


@dataclasses.dataclass
class Person:
    name: str
    friends: list["Person"] = dataclasses.field(default_factory=list)


@dataclasses.dataclass(frozen=True, slots=True)
class Frozen:
    name: str


class Colour(enum.Enum):
    RED = "red"


class Level(enum.IntEnum):
    LOW = 4


class OwnText(str):
    __slots__ = ("note",)


class OwnInt(int):
    pass


class OwnBytes(bytes):
    pass


class OwnFloat(float):
    pass


class OwnList(list[Any]):
    pass


class OwnDict(dict[str, Any]):
    pass


OBJECTS: list[Any] = [
    Point(1, 2.5),
    Person("Ada", [Person("Grace")]),
    Frozen("Ada"),
    Colour.RED,
    Level.LOW,
    OwnText("text"),
    OwnInt(5),
    OwnInt(2**80),
    OwnBytes(b"bytes"),
    OwnFloat(2.5),
    OwnList([1, 2]),
    OwnDict(a=1),
    [],
    (),
    {},
    set(),
    frozenset(),
    {1, "a", (2, 3)},
    frozenset({1, 2}),
    bytearray(b"changing"),
    bytearray(100_000),
    [1, [2, [3, [4]]]],
    {"a": {"b": {"c": None}}},
    {(1, 2): "tuple", None: "none", 1.5: "float", b"b": "bytes"},
    range(5),
    slice(1, 2, 3),
    complex(1, -0.0),
    Ellipsis,
    int,
    len,
    Person,
    decimal.Decimal("1.10"),
    fractions.Fraction(1, 3),
    datetime.datetime(2024, 2, 29, 12, 30, 15, 123456),  # noqa: DTZ001 - without a zone on purpose
    datetime.datetime(2024, 2, 29, tzinfo=datetime.timezone(datetime.timedelta(hours=5, minutes=30))),
    datetime.timedelta(days=-1, microseconds=1),
    uuid.UUID(int=7),
    pathlib.PurePosixPath("/a/b"),
    collections.OrderedDict([("b", 1), ("a", 2)]),
    collections.defaultdict(list, {"a": [1]}),
    collections.Counter("hello"),
    collections.deque([1, 2], maxlen=3),
    ValueError("wrong", 1),
]

MUTABLE: list[Any] = [
    [1, 2],
    {"a": [1]},
    {1, 2},
    bytearray(b"abc"),
    bytearray(50_000),
    Person("Ada"),
    [["long"] * 30_000],
]


def change(value: Any) -> None:
    match value:
        case list():
            value.append("changed")
            value[0] = "changed"
        case dict():
            value["a"].append("changed")
        case set():
            value.clear()
        case bytearray():
            value[:] = b"changed"
        case Person():
            value.name = "changed"
            value.friends.append(value)
