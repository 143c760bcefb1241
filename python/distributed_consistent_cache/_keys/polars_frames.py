"""What identifies a Polars frame or series in a key: its names, types and values. Polars is not imported.

Its own hashes and serializations will not do: they depend on its version, or on how the data is split into chunks.
"""

from __future__ import annotations

import marshal
import sys
from typing import Any, Final

from .text import UnkeyableError, digest

# Later versions record which equal values are one object.
_MARSHAL_VERSION: Final = 2
# Only this many values are Python objects at a time.
_SLICE_ROWS: Final = 65_536
# Types whose Python values are exact, and are described one by one.
_OBJECT_KINDS: Final = {"Categorical", "Decimal", "Enum", "Null", "Object"}


def reduce_frame(frame: Any) -> object:
    """Reduce a DataFrame."""
    return frame.height, frame.get_columns()


def reduce_series(series: Any) -> object:
    """Reduce a Series."""
    version = sys.modules["polars"].__version__
    if version.startswith("0."):
        raise UnkeyableError(f"data of Polars {version} (upgrade to 1.0 or later)")

    return series.name, str(series.dtype), _values(series)


def refuse_lazy_frame(_: Any) -> object:
    """Raise UnkeyableError: a query plan does not identify the data that it will read."""
    raise UnkeyableError("a Polars LazyFrame (pass the result of its collect())")


def _values(series: Any) -> object:
    kind = type(series.dtype).__name__
    if kind == "Map":
        return _values(series.map.entries())
    if any(base.__name__ == "BaseExtension" for base in type(series.dtype).__mro__):
        # The text of a subclass may leave out its parameters.
        return series.dtype.ext_name(), series.dtype.ext_metadata(), series.ext.storage()
    if kind == "Struct":
        return _values(series.is_null()), series.drop_nulls().struct.unnest()
    if kind == "Array":
        return _values(series.arr.to_list())
    if kind == "List":
        lengths = series.list.len()
        if lengths.null_count() != series.null_count():
            # Early releases give a null a length.
            lengths = lengths.scatter(series.is_null().arg_true(), None)
        return _values(lengths), _values(series.filter(lengths > 0).explode())

    if series.dtype.is_temporal():
        # Python's times have no nanoseconds.
        series = series.to_physical()
    elif kind in _OBJECT_KINDS:
        return series.to_list()
    elif not (series.dtype.is_integer() or series.dtype.is_float() or kind in {"String", "Boolean", "Binary"}):
        # Its Python values may leave out a difference.
        raise UnkeyableError(f"a Polars column of the unknown type {kind}")

    slices = (series.slice(start, _SLICE_ROWS) for start in range(0, len(series), _SLICE_ROWS))
    return [digest(marshal.dumps(part.to_list(), _MARSHAL_VERSION)) for part in slices]
