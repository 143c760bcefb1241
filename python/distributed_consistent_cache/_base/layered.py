"""A bounded table that a task can inherit from its creator without copying it. Used by `misses.py`.

An heir shares the owner's layers, and each of them writes to a new layer on top. Layers of similar size are merged, as
in a log-structured merge tree, so that a table with many heirs stays shallow.

Invariant: only its owner changes a table, and never in a layer that an heir has.
"""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from typing import TYPE_CHECKING, Final, Generic, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

K = TypeVar("K")
V = TypeVar("V")

# Tasks that each start the next would otherwise keep the layers of all their ancestors.
_LAYERS_MAX: Final = 32
# Layers slow every call down. So they are merged once that costs at most this many entries for each write.
_COPIES_PER_WRITE: Final = 16


class LayeredTable(Generic[K, V]):
    """Keeps about the latest `size_max` entries. In a layer, None hides the entry of a lower one."""

    __slots__ = ("_below", "_inherited", "_is_shared", "_size_max", "_top", "_writes", "get", "size")

    def __init__(self, size_max: int, inherited: LayeredTable[K, V] | None = None) -> None:
        self._size_max = size_max
        self._is_shared = False
        # How often it was changed since it last got an heir.
        self._writes = 0
        self._top: OrderedDict[K, V | None] = OrderedDict()
        self._below: tuple[OrderedDict[K, V | None], ...] = ()
        # How many of the lowest layers are those of its ancestors.
        self._inherited = 0
        self.get: Callable[[K], V | None] = self._top.get
        self.size: int = 0

        if inherited is not None:
            self.size = inherited.size
            self._set_below(inherited._share())
            self._inherited = len(self._below)

    def set(self, key: K, value: V) -> None:
        """Make this the latest entry."""
        if self._is_shared or self._below:
            self._prepare()
        if self.get(key) is None:
            self.size += 1
        if key in self._top:
            self._top.move_to_end(key)
        self._top[key] = value

        if not self._below and self.size > self._size_max:
            self._top.popitem(last=False)
            self.size -= 1

    def pop(self, key: K) -> V | None:
        """Remove an entry, and return its value."""
        if (value := self.get(key)) is None:
            return None
        if not (self._is_shared or self._below):
            del self._top[key]
            self.size -= 1
            return value

        self._prepare()
        self.size -= self.get(key) is not None
        if self._below:
            self._top[key] = None
        else:
            self._top.pop(key, None)
        return value

    def drop_oldest(self, is_old: Callable[[V], bool]) -> None:
        """Remove the oldest entries that are old, as far as that is cheap."""
        while not (self._below or self._is_shared) and (oldest := next(iter(self._top.values()), None)):
            if not is_old(oldest):
                return
            self._top.popitem(last=False)
            self.size -= 1

    def entries(self) -> dict[K, V]:
        """Return a copy of all entries."""
        return {key: value for key, value in _merged((self._top, *self._below)).items() if value is not None}

    def _share(self) -> tuple[OrderedDict[K, V | None], ...]:
        if not self.size:
            return ()
        self._is_shared = True
        self._writes = 0
        return (self._top, *self._below) if self._top else self._below

    def _prepare(self) -> None:
        """Make the top layer writable, and bound the others."""
        if self._is_shared:
            self._begin_layer()
        if not self._below:
            return

        own = (self._top, *self._below[: len(self._below) - self._inherited])
        self._writes += 1
        is_cheap = sum(map(len, self._below)) <= _COPIES_PER_WRITE * self._writes
        if is_cheap or len(self._below) > _LAYERS_MAX or sum(map(len, own)) > 2 * self._size_max:
            self._flatten()

    def _begin_layer(self) -> None:
        top, below = self._top, self._below
        while len(below) > self._inherited and len(below[0]) <= 2 * len(top):
            top, below = _merged((top, below[0])), below[1:]

        self._is_shared = False
        self._top = OrderedDict()
        self._set_below((top, *below) if top else below)

    def _flatten(self) -> None:
        latest = list(self.entries().items())[-self._size_max :]
        self._top = OrderedDict(latest)
        self.size = len(latest)
        self._inherited = 0
        self._set_below(())

    def _set_below(self, below: tuple[OrderedDict[K, V | None], ...]) -> None:
        self._below = below
        layers = (self._top, *below)

        def get(key: K) -> V | None:
            for layer in layers:
                if key in layer:
                    return layer.get(key)
            return None

        self.get = get if below else self._top.get


def _merged(layers: Iterable[OrderedDict[K, V]]) -> OrderedDict[K, V]:
    """Return the entries of these layers, the oldest first. The first layer is the top."""
    merged: OrderedDict[K, V] = OrderedDict()
    for layer in reversed(list(layers)):
        for key, value in _items(layer):
            merged[key] = value
            merged.move_to_end(key)
    return merged


def _items(layer: dict[K, V]) -> list[tuple[K, V]]:
    while True:
        # Its owner may be changing it in another thread.
        with contextlib.suppress(RuntimeError):
            return list(dict.items(layer))
