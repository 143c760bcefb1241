"""Who tries a failed call of a framework backend again: the backend, or the invalidation journal.

The journal retries each failed set, delete and clear with the time of the call, so it spares later writes. A second try
by the backend would not: it could release the next holder's lock. So the backend waits for the journal's result, and
sends only what that has left undone, such as the set of a key that has no value.

Invariant: a backend sends no write again that the journal still retries, or has applied.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, Any, Final, TypeVar

from .._core import _Delivery, _StallOps
from .._operations.entries import Entries
from .._operations.generations import Purpose, namespace_key, prefixed
from ._misses import UNREACHABLE

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from .._core import CacheError

_Operation = TypeVar("_Operation")


class Kind(enum.Enum):
    """What an operation does, which decides how it is tried."""

    READ = enum.auto()
    ONCE = enum.auto()
    """A second try would take the effect of the first for another caller's."""
    CHANGE = enum.auto()
    """It changes an existing value. Its arguments are a key and, last of any others, a TTL."""
    SET = enum.auto()
    """Its arguments are a key, a value and a TTL."""
    SET_MANY = enum.auto()
    """Its arguments are a mapping and a TTL."""
    DELETE = enum.auto()
    DELETE_MANY = enum.auto()
    CLEAR = enum.auto()


# The journal retries these to the end. It creates no key, so an outage may lose any other write.
INVALIDATIONS: Final = (Kind.DELETE, Kind.DELETE_MANY, Kind.CLEAR)
SETS: Final = (Kind.SET, Kind.SET_MANY)

_KINDS: Final[dict[object, Kind]] = {
    Entries.add: Kind.ONCE,
    Entries.incr: Kind.ONCE,
    Entries.replace: Kind.CHANGE,
    Entries.touch: Kind.CHANGE,
    Entries.set: Kind.SET,
    Entries.set_many: Kind.SET_MANY,
    Entries.delete: Kind.DELETE,
    Entries.remove: Kind.DELETE,
    Entries.remove_many: Kind.DELETE_MANY,
    Entries.clear: Kind.CLEAR,
}


def tried_as(kind: Kind) -> Callable[[_Operation], _Operation]:
    """Declare the kind of a write in a subclass of `Entries`."""

    def declare(operation: _Operation) -> _Operation:
        _KINDS[operation] = kind
        return operation

    return declare


def kind_of(operation: object) -> Kind:
    """Return the kind of an operation."""
    return _KINDS.get(operation, Kind.READ)


def may_be_lost(operation: object) -> bool:
    """Return whether an operation is a write that has no effect if no server answers."""
    return (kind := kind_of(operation)) is not Kind.READ and kind not in INVALIDATIONS


def expires_at_once(args: tuple[Any, ...]) -> bool:
    """Return whether a set or a change has a TTL of 0 or less, and so is a delete."""
    return len(args) > 1 and (ttl := args[-1]) is not None and ttl <= 0


class FailedWrite:
    """A set, a delete or a clear that has failed with `error`. since_us: `_StallOps.now_us` at its start."""

    def __init__(
        self,
        operation: Callable[..., Awaitable[Any]],
        entries: Entries,
        args: tuple[Any, ...],
        error: CacheError,
        since_us: int,
    ) -> None:
        self._operation = operation
        self._entries = entries
        self._args = args
        self._error = error
        self._since_us = since_us
        self._kind = kind_of(operation)
        self._is_put = self._kind in SETS and not expires_at_once(args)
        self._deleted_count = 0

    async def resume(self) -> Any:
        """Return the result of the write, after sending what is left of it. Raises its error while it is retried."""
        if self._kind is Kind.CLEAR:
            return None if self._is_cleared() else await self._send()

        first, *others = self._args
        if self._kind is Kind.SET_MANY:
            left = await self._keys_left(list(first))
            self._args = ({key: first[key] for key in left}, *others)
            return await self._send() if left else []

        if self._kind is Kind.DELETE_MANY:
            left = await self._keys_left(list(first))
            self._args = (left,)
            return self._deleted_count + (await self._send() if left else 0)

        if await self._keys_left([first]):
            return await self._send()
        return self._is_put or self._deleted_count > 0

    async def _send(self) -> Any:
        try:
            return await self._operation(self._entries, *self._args)
        except UNREACHABLE as error:
            self._error = error
            raise

    async def _keys_left(self, keys: list[str]) -> list[str]:
        """Return the keys that the write has had no effect on."""
        path = await self._entries.path(Purpose.READ)
        deliveries = self._deliveries([prefixed(path.prefix, key) for key in keys])

        left = []
        for key, delivery in zip(keys, deliveries, strict=True):
            if self._is_put and delivery == _Delivery.STORED:
                self._entries.note_stored(path, key)
            elif self._is_put or delivery == _Delivery.DROPPED:
                left.append(key)
            elif delivery == _Delivery.DELETED:
                self._deleted_count += 1
        return left

    def _is_cleared(self) -> bool:
        if self._entries.names:
            # A backend's namespace is not nested.
            (name,) = self._entries.names
            return self._deliveries([namespace_key("", name)]) != [_Delivery.DROPPED]

        if _StallOps.has_pending_clear(self._entries.driver.cache):
            raise self._error.with_traceback(None)
        return True

    def _deliveries(self, full_keys: list[str]) -> list[_Delivery]:
        deliveries = _StallOps.deliveries(self._entries.driver.cache, full_keys, self._since_us)
        if deliveries is None:
            raise self._error.with_traceback(None)
        return deliveries
