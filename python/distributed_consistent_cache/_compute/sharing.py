"""How followers get a leader's result when they cannot read it from the cache.

  it can be pickled                         each follower gets its own copy, as from a hit
  it holds an iterator or an open resource  each follower runs the factory itself
  anything else                             all get the same object

Invariant: no caller can consume or close another caller's result.
"""

from __future__ import annotations

import pickle
from collections.abc import AsyncIterator, Awaitable, Iterator
from typing import Any, Final, NamedTuple

from .resources import is_resource, may_hold

# Stands for a result that only the caller that computed it may use.
UNSHAREABLE: Final = object()

_IMMUTABLE: Final = frozenset((str, bytes, int, float, bool, type(None), object))


class _Pickled(NamedTuple):
    data: bytes


def share(value: Any) -> Any:
    """Return what followers `take` the value from, or `UNSHAREABLE`. Call it before any caller can use the value."""
    if type(value) in _IMMUTABLE:
        return value
    try:
        return _Pickled(pickle.dumps(value, pickle.HIGHEST_PROTOCOL))
    except Exception:  # noqa: BLE001 - raised by the value's own methods
        return UNSHAREABLE if _may_be_used_up(value) else value


def take(shared: Any) -> Any:
    """Return the value for one follower, or `UNSHAREABLE`."""
    try:
        return pickle.loads(shared.data) if type(shared) is _Pickled else shared
    except Exception:  # noqa: BLE001 - raised by the value's own methods
        return UNSHAREABLE


def _may_be_used_up(value: Any) -> bool:
    try:
        return may_hold(
            [value], lambda held: isinstance(held, Iterator | AsyncIterator | Awaitable) or is_resource(held)
        )
    except Exception:  # noqa: BLE001 - raised by the value's own methods
        return True
