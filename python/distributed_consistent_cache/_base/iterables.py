"""Reads arguments that are iterables. An endless one is refused before it has used up the memory."""

from collections.abc import Iterable
from itertools import islice
from typing import Final, TypeVar

_Item = TypeVar("_Item")

# The most items that an iterator may yield: of tags and other names, and of keys that a call must hold at once.
NAMES_MAX: Final = 100_000
KEYS_MAX: Final = 1_000_000

# These are in memory already, so they need no limit.
_COLLECTIONS: Final[tuple[type, ...]] = (tuple, list, set, frozenset, dict, type({}.keys()))


def items_of(argument: str, iterable: Iterable[_Item], items_max: int = NAMES_MAX) -> tuple[_Item, ...]:
    """Return the items of an argument. Raises ValueError if an iterator yields more than `items_max`."""
    if type(iterable) in _COLLECTIONS:
        return tuple(iterable)

    items = tuple(islice(iterable, items_max + 1))
    if len(items) > items_max:
        raise ValueError(
            f"{argument} yields more than {items_max:,} items, which is the limit for an iterator; nothing was done. "
            "If it has an end, pass a list"
        )
    return items
