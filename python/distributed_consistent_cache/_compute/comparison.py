"""Whether a cached result and a new one hold the same data. Used by verify.py.

`==` does not tell: an array has no truth value, a plain object equals only itself, a model compares only its key, and a
serializer may return a list for a tuple. Equal pickles do not either: they depend on the order of dicts and sets, and
on the bookkeeping of an ORM.
"""

from __future__ import annotations

import math
import sys
from collections import ChainMap
from collections.abc import Iterator
from datetime import date
from typing import TYPE_CHECKING, Any, Final, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Collection, MutableMapping

# The pairs of objects that have been met, by their ids. Holding the objects keeps their ids from being reused.
_Seen: TypeAlias = "MutableMapping[tuple[int, int], object]"

# Dates are here because freezegun replaces their classes.
_ATOMS: Final = (str, bytes, bytearray, int, float, complex, date, type(None))


def has_same_data(cached: Any, fresh: Any) -> bool:
    """Return whether two values hold the same data. Values that cannot be compared count as the same."""
    try:
        return _is_same(cached, fresh, {})
    except Exception:  # noqa: BLE001 - raised by the values' own methods
        return True


def _is_same(one: Any, other: Any, seen: _Seen) -> bool:
    """Compare what pickle would store, without regard to object identity or to the order of dicts and sets."""
    if one is other or (id(one), id(other)) in seen:
        return True
    if isinstance(one, _ATOMS) or isinstance(other, _ATOMS):
        is_nan = all(isinstance(value, float) and math.isnan(value) for value in (one, other))
        return isinstance(one, _ATOMS) and isinstance(other, _ATOMS) and (is_nan or bool(one == other))
    seen[id(one), id(other)] = one, other
    if isinstance(one, (list, tuple)) and isinstance(other, (list, tuple)):
        return len(one) == len(other) and all(_is_same(*pair, seen) for pair in zip(one, other, strict=True))
    if isinstance(one, (set, frozenset)) and isinstance(other, (set, frozenset)):
        return _has_same_items(dict.fromkeys(one), dict.fromkeys(other), seen)
    if isinstance(one, dict) and isinstance(other, dict):
        return _has_same_items(one, other, seen)
    if type(one) is not type(other) or isinstance(one, type):
        return False
    if (loaded := _loaded_attributes(one)) is not None and (also_loaded := _loaded_attributes(other)) is not None:
        # Which columns and relations are loaded depends on what the session or the caller has used so far.
        return all(_is_same(loaded[name], also_loaded[name], seen) for name in loaded.keys() & also_loaded.keys())
    return _is_same(_state(one), _state(other), seen)


def _has_same_items(one: dict[Any, Any], other: dict[Any, Any], seen: _Seen) -> bool:
    if len(one) != len(other):
        return False
    # Keys that equal only themselves, such as SQLAlchemy objects, are matched by their data afterwards.
    others = {item[0]: item for item in other.items()}
    unmatched = []
    for item in one.items():
        if (match := others.pop(item[0], None)) is None:
            unmatched.append(item)
        elif not _is_same(item, match, seen):
            return False
    return all(_has_match(item, others.values(), seen) for item in unmatched)


def _has_match(one: Any, candidates: Collection[Any], seen: _Seen) -> bool:
    # The pairs of a comparison that fails must not count as met.
    return any(_is_same(one, other, ChainMap({}, seen)) for other in candidates)


def _is_instance(value: Any, module: str, name: str) -> bool:
    """Like `isinstance`, for a class that is not to be imported."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def _loaded_attributes(value: Any) -> dict[str, Any] | None:
    """Return the data of a Django or SQLAlchemy model instance, or None for any other object."""
    attributes = dict(getattr(value, "__dict__", ()))
    if _is_instance(value, "django.db.models", "Model"):
        related = attributes.pop("_state").fields_cache | attributes.pop("_prefetched_objects_cache", {})
        return attributes | {f"related {name}": rows for name, rows in related.items()}
    return attributes if attributes.pop("_sa_instance_state", None) is not None else None


def _state(value: Any) -> list[Any]:
    # Only the rows count: the query may name a replica, or the current time.
    if _is_instance(value, "django.db.models", "QuerySet") or _is_instance(value, "sqlalchemy.engine", "Row"):
        return list(value)
    if _is_instance(value, "sqlalchemy.engine", "RowMapping"):
        return list(value.items())
    return [list(part) if isinstance(part, Iterator) else part for part in value.__reduce_ex__(4)]
