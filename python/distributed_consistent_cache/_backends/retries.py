"""Resumes a failed call of a framework backend.

The native client decides which keys are sent again (`src/remote/client/failed_calls.rs`). This module knows the
arguments and the result of each operation, and its namespace.
"""

from __future__ import annotations

import enum
from numbers import Number
from typing import TYPE_CHECKING, Any, Final, TypeVar

from .._base.clock import happened_after
from .._base.serialized import original
from .._base.text import quoted
from .._core import CacheError, NoLiveNodeError, _CallKind, _Remainder, _StallOps
from .._entries import Entries
from .._operations.cas import read_or_skip
from .._operations.false_misses import UNREACHABLE
from .._operations.generations import Purpose, namespace_key, prefixed

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

_Operation = TypeVar("_Operation")


class Kind(enum.Enum):
    """What an operation does, which decides how it is tried."""

    READ = enum.auto()
    ONCE = enum.auto()
    """Not sent again if it may have arrived: a second `add` would fail on its own value, and `incr` count twice."""
    CHANGE = enum.auto()
    """It changes the TTL of an existing value. Its arguments are a key, and perhaps that TTL."""
    REPLACE = enum.auto()
    """Like `SET`, for a key that has a value."""
    SET = enum.auto()
    """Its arguments are a key, a value and a TTL."""
    SET_MANY = enum.auto()
    """Its arguments are a mapping and a TTL."""
    DELETE = enum.auto()
    DELETE_MANY = enum.auto()
    CLEAR = enum.auto()


# The journal retries these until they arrive. An outage may lose any other write, because a retry only overwrites an
# existing value, and never creates a key.
INVALIDATIONS: Final = (Kind.DELETE, Kind.DELETE_MANY, Kind.CLEAR)
SETS: Final = (Kind.SET, Kind.SET_MANY)

_KINDS: Final[dict[object, Kind]] = {
    Entries.add: Kind.ONCE,
    Entries.increment: Kind.ONCE,
    Entries.replace: Kind.REPLACE,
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
    """Return whether an operation is a write that an outage may lose."""
    return (kind := kind_of(operation)) is not Kind.READ and kind not in INVALIDATIONS


def expires_at_once(args: tuple[Any, ...]) -> bool:
    """Return whether a set or a change has a TTL of 0 or less, and so is a delete."""
    return len(args) > 1 and (ttl := args[-1]) is not None and ttl <= 0


class FailedWrite:
    """A write that has failed with `error`.

    since_us: when the write began, by `_StallOps.now_us`.
    yields: a set is not sent again if the key has a later value, even if the set has had no effect. Do not use this for
    a key that callers `add`. If A's set fails and B then adds the key, B's value would stay, although A's set came
    first and should have made that `add` fail.
    """

    def __init__(
        self,
        operation: Callable[..., Awaitable[Any]],
        entries: Entries,
        args: tuple[Any, ...],
        error: CacheError,
        since_us: int,
        *,
        yields: bool = False,
    ) -> None:
        self._operation = operation
        self._entries = entries
        self._args = args
        self._error = error
        self._since_us = since_us
        self._kind = kind_of(operation)
        self._is_put = self._kind in SETS and not expires_at_once(args)
        self._call_kind = _CallKind.DELETE
        if self._is_put:
            self._call_kind = _CallKind.YIELDING_SET if yields else _CallKind.SET
        elif self._kind in (Kind.CHANGE, Kind.REPLACE) and not expires_at_once(args):
            self._call_kind = _CallKind.CHANGE
        self._may_have_arrived = not isinstance(error, NoLiveNodeError)
        self._deleted_count = 0
        # The keys whose set is in doubt: it got no reply, and another caller has since added the key. So the set either
        # never arrived, or was stored and then deleted.
        self._doubted_keys: list[str] = []

    async def resume(self) -> Any:
        """Send what the journal's retry has left undone, and return the write's result.

        While that retry is still pending, this raises the write's error, and the caller tries again.
        """
        if self._kind is Kind.CLEAR:
            return None if await self._is_cleared() else await self._send()

        first, *others = self._args
        if self._kind is Kind.SET_MANY:
            left = await self._keys_left(list(first))
            self._args = ({key: first[key] for key in left}, *others)
            return self._doubted_keys + (await self._send() if left else [])

        if self._kind is Kind.DELETE_MANY:
            left = await self._keys_left(list(first))
            self._args = (left,)
            return self._deleted_count + (await self._send() if left else 0)

        if self._call_kind == _CallKind.CHANGE:
            return await self._is_changed(first) or await self._send()

        if await self._keys_left([first]):
            return await self._send()
        if self._doubted_keys:
            raise CacheError(
                f"the reply to a set of {quoted(first)} was lost, and another caller has changed the key since; "
                "that value stays. The set may have taken effect before, and was not repeated"
            ) from self._error
        return self._is_put or self._deleted_count > 0

    async def _send(self) -> Any:
        try:
            return await self._operation(self._entries, *self._args)
        except UNREACHABLE as error:
            self._error = error
            self._may_have_arrived |= not isinstance(error, NoLiveNodeError)
            raise

    async def _keys_left(self, keys: list[str]) -> list[str]:
        """Return the keys to send again."""
        cache = self._entries.driver.cache
        path = await self._entries.path(Purpose.READ)
        left = []

        # If the namespace was cleared after the write began, the clear supersedes it, and no key is sent again.
        if not happened_after(cache, path.cleared, _StallOps.timestamp_at(cache, self._since_us)):
            remainder = await self._remainder([prefixed(path.prefix, key) for key in keys])
            left = [keys[index] for index in remainder.undone]
            self._doubted_keys += [keys[index] for index in remainder.doubted]
            self._deleted_count += remainder.deleted_count
            self._may_have_arrived = remainder.may_have_arrived

        if self._is_put:
            for key in set(keys).difference(left, self._doubted_keys):
                self._entries.note_stored(path, key)
        return left

    async def _is_changed(self, key: str) -> bool:
        """Return whether a failed touch or replace counts as done, because a second try could undo a later write."""
        if not self._may_have_arrived:
            return False
        return not await self._keys_left([key]) or (self._kind is Kind.REPLACE and await self._has_own_number(key))

    async def _has_own_number(self, key: str) -> bool:
        """Return whether a failed replace has stored its number. Raises if the key has another number since.

        A replaces 5 with 100, and the reply is lost. B increments the key. The record does not show whether B added to
        5 or to 100, because a replace keeps the old value's write time. So A can neither report success nor try again.
        """
        number = original(self._args[1])
        if not isinstance(number, Number):
            return False

        driver = self._entries.driver
        full_key = prefixed((await self._entries.path(Purpose.READ)).prefix, key)
        entry = await read_or_skip(driver, full_key)
        if not isinstance(entry.value, Number) or entry.timestamp < _StallOps.timestamp_at(
            driver.cache, self._since_us
        ):
            return False
        if entry.value != number:
            raise CacheError(
                f"the reply to a write of {quoted(full_key)} was lost, and another caller has changed its number "
                "since; the write may have taken effect before that, and was not repeated"
            ) from self._error
        return True

    async def _is_cleared(self) -> bool:
        if self._entries.names:
            # A backend's namespace is not nested.
            (name,) = self._entries.names
            return not (await self._remainder([namespace_key("", name)])).undone

        if _StallOps.has_pending_clear(self._entries.driver.cache):
            raise self._error.with_traceback(None)
        return True

    async def _remainder(self, full_keys: list[str]) -> _Remainder:
        remainder = await self._entries.driver.native(
            _StallOps.remainder, full_keys, self._call_kind, self._since_us, self._may_have_arrived
        )
        if remainder is None:
            raise self._error.with_traceback(None)
        return remainder
