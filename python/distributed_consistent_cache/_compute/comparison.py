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


def _is_same(left: Any, right: Any, seen: _Seen) -> bool:
    """Compare what pickle would store, without regard to object identity or to the order of dicts and sets."""
    if left is right or (id(left), id(right)) in seen:
        return True
    if isinstance(left, _ATOMS) or isinstance(right, _ATOMS):
        is_nan = all(isinstance(value, float) and math.isnan(value) for value in (left, right))
        return isinstance(left, _ATOMS) and isinstance(right, _ATOMS) and (is_nan or bool(left == right))

    seen[id(left), id(right)] = left, right
    if isinstance(left, (list, tuple)) and isinstance(right, (list, tuple)):
        return len(left) == len(right) and all(_is_same(*pair, seen) for pair in zip(left, right, strict=True))
    if isinstance(left, (set, frozenset)) and isinstance(right, (set, frozenset)):
        return _has_same_items(dict.fromkeys(left), dict.fromkeys(right), seen)
    if isinstance(left, dict) and isinstance(right, dict):
        return _has_same_items(left, right, seen)

    if type(left) is not type(right) or isinstance(left, type):
        return False
    if (loaded := _loaded_attributes(left)) is not None and (also_loaded := _loaded_attributes(right)) is not None:
        # Which columns and relations are loaded depends on what the session or the caller has used so far.
        return all(_is_same(loaded[name], also_loaded[name], seen) for name in loaded.keys() & also_loaded.keys())
    return _is_same(_state(left), _state(right), seen)


def _has_same_items(left: dict[Any, Any], right: dict[Any, Any], seen: _Seen) -> bool:
    if len(left) != len(right):
        return False

    # Keys that equal only themselves, such as SQLAlchemy objects, are matched by their data afterwards.
    others = {item[0]: item for item in right.items()}
    unmatched = []
    for item in left.items():
        if (match := others.pop(item[0], None)) is None:
            unmatched.append(item)
        elif not _is_same(item, match, seen):
            return False
    return all(_has_match(item, others.values(), seen) for item in unmatched)


def _has_match(left: Any, candidates: Collection[Any], seen: _Seen) -> bool:
    # The pairs of a comparison that fails must not count as met.
    return any(_is_same(left, right, ChainMap({}, seen)) for right in candidates)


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
