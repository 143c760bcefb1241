"""Warns about a memoized method that cannot hit, because its `self` has another key at each call.

Either the key comes from fields that keep changing, or it names one instance, and each instance serves one call.
"""

from __future__ import annotations

import logging
import weakref
from typing import TYPE_CHECKING, Any, Final

from .names import identities
from .values import text_of_self

if TYPE_CHECKING:
    from collections.abc import Callable

_LOG: Final = logging.getLogger("distributed_consistent_cache")

# A warning needs this many keys that no call will use again, and no hit. Fewer may be part of a program's start.
_LOST_KEYS_MIN: Final = 10
# Only a method's first calls are watched, which bounds the time and the memory.
_WATCHED_CALLS: Final = 200

_CHANGES: Final = "the key of self keeps changing, as when a field counts calls"
_IS_SHORT_LIVED: Final = "results are cached per instance, and each call has a new instance"


class SelfWatcher:
    """Builds the key text of one method's `self`. Concurrent calls may miscount, which only moves the warning."""

    def __init__(self) -> None:
        # A weak reference to the memoized function.
        self.memoized: Callable[[], Any] = lambda: None
        self._calls = 0
        self._changes = 0
        # By the id of an instance: a reference to it, and the hash of its latest text.
        self._latest: dict[int, tuple[Callable[[], Any], int]] = {}
        # The instances that have their own results, by their text.
        self._named: dict[str, weakref.ref[Any]] = {}

    def text(self, instance: Any) -> str:
        """See `text_of_self`."""
        text = text_of_self(instance)
        if self._calls < _WATCHED_CALLS:
            self._calls += 1
            self._watch(instance, text)
            if self._calls >= _WATCHED_CALLS:
                self._latest.clear()
        return text

    def _watch(self, instance: Any, text: str) -> None:
        identity = identities.get(id(instance))
        if identity is not None and identity[1] == text:
            self._named[text] = identity[0]
            self._check(sum(reference() is None for reference in self._named.copy().values()), _IS_SHORT_LIVED)
            return

        # A freed object's id is used again. So the latest instance that has no weak references is kept alive.
        has_weak_references = bool(type(instance).__weakrefoffset__)
        slot = id(instance) if has_weak_references else 0
        if (latest := self._latest.get(slot)) is not None:
            reference, text_hash = latest
            self._changes += reference() is instance and text_hash != hash(text)

        self._latest[slot] = (weakref.ref(instance) if has_weak_references else lambda: instance, hash(text))
        self._check(self._changes, _CHANGES)

    def _check(self, lost_keys: int, cause: str) -> None:
        if lost_keys < _LOST_KEYS_MIN or (memoized := self.memoized()) is None:
            return

        # `key_for` and `invalidate` build keys too, but are no misses.
        info = memoized.cache_info()
        if info.hits == 0 and info.misses >= _LOST_KEYS_MIN:
            self._calls = _WATCHED_CALLS
            _LOG.warning(
                "the memoized method %s has never hit, because %s. Give the class a __cache_key__ method that returns "
                "only what affects the result, or pass ignore=['self'] to memoize if nothing does. "
                "This is logged once for each method",
                memoized.__qualname__,
                cause,
            )
