"""What identifies an object of pydantic, attrs, Django, numpy or pandas in a key.

Each function reduces an object to simpler values, which `values.py` turns into text. Classes are recognized by their
names, so none of these libraries is imported.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, Final

from .names import class_name
from .text import UnkeyableError, digest

if TYPE_CHECKING:
    from collections.abc import Callable


def _pydantic_model(model: Any) -> object:
    kind = type(model)
    if hasattr(kind, "model_fields"):
        fields = {name: getattr(model, name, ...) for name in kind.model_fields}
        return fields, model.__pydantic_extra__ or None, model.__pydantic_private__ or None
    # pydantic 1
    return vars(model), {name: getattr(model, name, ...) for name in kind.__private_attributes__}


def _pydantic_secret(secret: Any) -> object:
    # Keys appear in logs and on servers.
    value = secret.get_secret_value()
    if not isinstance(value, (str, bytes, int)):
        raise UnkeyableError(class_name(type(secret)))
    return digest(repr(value))


def _attrs_instance(instance: Any) -> object:
    kind = type(instance)
    fields = kind.__attrs_attrs__
    # Attributes that are not fields count too, as a subclass or `__attrs_post_init__` may set them.
    others = getattr(instance, "__dict__", {}).keys() - {field.name for field in fields} - {"_attrs_cached_hash"}
    names = [name for name in others if not isinstance(getattr(kind, name, None), functools.cached_property)]
    return {name: getattr(instance, name, ...) for name in (*names, *(field.name for field in fields if field.eq))}


def _django_model(row: Any) -> object:
    if row.pk is None or row._state.adding:
        raise UnkeyableError(f"an unsaved {class_name(type(row))}")
    return row._state.db, row.pk


def _numpy_array(array: Any) -> object:
    if type(array).__module__.partition(".")[0] != "numpy":
        # A subclass may have more state, such as a unit.
        raise UnkeyableError(class_name(type(array)))
    dtype = array.dtype
    if dtype.names:
        # By field, because the padding between fields is arbitrary.
        return array.shape, [(name, array[name]) for name in dtype.names]
    # The bytes of an object array are addresses. `tobytes` gives C order, whatever the strides.
    return str(dtype), array.shape, array.tolist() if dtype.hasobject else digest(array.tobytes())


def _numpy_masked_array(array: Any) -> object:
    return array.data, array.mask, array.fill_value


def _pandas_values(values: Any) -> object:
    """Reduce the values of a Series or an Index."""
    dtype = values.dtype
    if dtype.name == "category":
        return dtype.categories, dtype.ordered, values.array.codes
    if type(dtype).__module__.partition(".")[0] == "numpy":
        return values.to_numpy()
    return repr(dtype), values.array.asi8 if hasattr(values.array, "asi8") else values.to_numpy(dtype=object)


def _pandas_index(index: Any) -> object:
    # Without names, the number of a level cannot be mistaken for the name of another.
    unnamed = index.set_names([None] * index.nlevels)
    levels = [_pandas_values(unnamed.get_level_values(level)) for level in range(index.nlevels)]
    return list(index.names), getattr(index, "freqstr", None), levels


def _pandas_metadata(data: Any) -> object:
    return data.attrs, [getattr(data, name, None) for name in data._metadata]


def _pandas_series(series: Any) -> object:
    return series.name, series.index, _pandas_values(series), _pandas_metadata(series)


def _pandas_frame(frame: Any) -> object:
    columns = [_pandas_values(column) for _, column in frame.items()]
    return frame.columns, frame.index, columns, _pandas_metadata(frame)


# By top-level package and name of a base class.
_REDUCERS: Final[dict[tuple[str, str], Callable[[Any], object]]] = {
    ("django", "Model"): _django_model,
    ("numpy", "ndarray"): _numpy_array,
    ("numpy", "MaskedArray"): _numpy_masked_array,
    ("pandas", "DataFrame"): _pandas_frame,
    ("pandas", "Series"): _pandas_series,
    ("pandas", "Index"): _pandas_index,
    ("pandas", "Interval"): lambda interval: (interval.left, interval.right, interval.closed),
    ("pandas", "Period"): lambda period: (period.ordinal, period.freqstr),
    ("pandas", "NAType"): str,
    ("pydantic", "BaseModel"): _pydantic_model,
    **{("pydantic", name): _pydantic_secret for name in ("Secret", "SecretStr", "SecretBytes")},
    # A URL may contain a password.
    **dict.fromkeys(
        (("pydantic", "_BaseUrl"), ("pydantic", "_BaseMultiHostUrl"), ("pydantic_core", "Url")),
        lambda url: digest(str(url)),
    ),
}


def _bases(kind: type) -> list[tuple[str, str]]:
    return [(str(base.__module__).partition(".")[0], base.__name__) for base in kind.__mro__]


def reducer_of(kind: type) -> Callable[[Any], object] | None:
    """Return the function that reduces instances of a class to what identifies them, or None."""
    known = next((_REDUCERS[base] for base in _bases(kind) if base in _REDUCERS), None)
    return _attrs_instance if known is None and hasattr(kind, "__attrs_attrs__") else known


def is_django_proxy(kind: type) -> bool:
    """Return whether a class is one of Django's lazy objects, such as that of `request.user`."""
    return ("django", "LazyObject") in _bases(kind)


def has_fixed_key(kind: type) -> bool:
    """Return whether an instance keeps its key while it lives: it is frozen, or it is keyed by its primary key."""
    if ("pydantic", "BaseModel") in _bases(kind):
        return bool(getattr(kind, "model_config", {}).get("frozen"))
    return ("django", "Model") in _bases(kind) or getattr(kind.__setattr__, "__name__", "") == "_frozen_setattrs"
