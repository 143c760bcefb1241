"""Values that `decode="plain"` reads, and values that it refuses."""

import collections
import datetime
import decimal
import fractions
import uuid
from pathlib import Path
from typing import Any

UTC, NEPAL = datetime.UTC, datetime.timezone(datetime.timedelta(hours=5, minutes=45), "Nepal")

PLAIN: list[Any] = [
    None,
    [True, 1.5, "text", b"bytes", bytearray(b"array"), "\ud800"],
    [2**63, -(2**63) - 1, 2**2039, 2**2040, -(2**100_000)],
    {(1, (2, frozenset({3}))): {4}, "complex": complex(-0.0, 1)},
    datetime.datetime(2026, 2, 28, 23, 59, 59, 999_999, UTC),
    [datetime.datetime(1, 1, 1), datetime.datetime(9999, 12, 31, 1, 2, 3, 4, NEPAL, fold=1)],  # noqa: DTZ001
    {datetime.date(2024, 2, 29): datetime.time(1, 2, 3, 4, UTC, fold=1), "time": datetime.time(23, 59)},
    [datetime.timedelta(-1, 2, 3), datetime.timedelta.max, UTC, NEPAL],
    [decimal.Decimal("1.50"), decimal.Decimal("-Infinity"), decimal.Decimal("sNaN"), decimal.Decimal(10) ** 400],
    {"tuple": ("a", "b"), "other": 1},
    {"tuple": (1, "a", "b"), "time": datetime.time(23, 59), "other": "c", "date": datetime.date(2026, 1, 1)},
    {"a": 1, "b": ("c", 2, "d", 3), "e": None},
    bytes(100_000),
    bytearray(b"x" * 100_000),
    {"large": b"y" * 100_000, "text": "z" * 100_000},
]

NOT_PLAIN: dict[str, Any] = {
    "collections.OrderedDict": collections.OrderedDict(a=1),
    "fractions.Fraction": [1, {"deep": fractions.Fraction(1, 3)}],
    # Python 3.13 has it elsewhere.
    f"{type(Path()).__module__}.PosixPath": Path("/"),
    "uuid.UUID": uuid.UUID(int=1),
    "builtins.len": len,
}
